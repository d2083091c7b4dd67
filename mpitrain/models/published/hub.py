"""Find a model's folder, or download it from the Hugging Face hub. A model in the cache needs no network."""

import logging
import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from mpitrain.data.loading.extras import library
from mpitrain.errors import UsageError
from mpitrain.escaping import one_line
from mpitrain.models.published.files import COMPANIONS, CONFIG, INDEX, WEIGHTS, json_table, weight_files

TESTED = (
    "distilbert/distilgpt2",
    "openai-community/gpt2",
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "google-bert/bert-base-uncased",
    "microsoft/resnet-50",
    "timm/resnet18.a1_in1k",
    "facebook/wav2vec2-base-960h",
)
"""The models on whose published weights the tests compare us with transformers."""


TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json")


def is_folder(name: str) -> bool:
    """Return whether a model's name means a folder: one that is there, or one that no name on the hub could be."""
    return os.path.exists(os.path.expanduser(name)) or not re.fullmatch(r"[^./~][^/@]*/[^/@]+(@.+)?", name)


def meant(name: str) -> str:
    """Return a suggestion for a misspelt name, as the end of a message; "" if there is none."""
    by_spelling = {spelling.lower(): one for one in TESTED for spelling in (one, one.partition("/")[2])}
    near = [by_spelling[one] for one in get_close_matches(name.lower(), by_spelling, 1, 0.8)]
    return "".join(f"; did you mean {one}?" for one in near if one != name)


def folder_of(name: str, weights: bool, check: Callable[[Path], object], download: bool = True) -> Path:
    """Return the folder of a model, and download what is missing of it. Raise `UsageError` if that cannot be done.

    Args:
        name: A folder, or `owner/name` on the hub, perhaps with `@revision`.
        weights: Whether the weights are needed, too.
        check: Called with the folder before any weights are downloaded, to refuse a model that we cannot build.
        download: If False, only the cache serves.
    """
    if is_folder(name):
        folder = Path(os.path.expanduser(name))
        if not folder.is_dir():
            fault = "a file" if folder.exists() else "no such folder"
            expected = f"expected a folder with {CONFIG}, or a name on the Hugging Face hub such as {TESTED[0]}"
            raise UsageError(f"{name}: {fault}, {expected}{meant(name)}")
        return folder.absolute()
    hub = library("huggingface_hub", f"{name}: no such folder, and a download")
    repository, _, revision = name.partition("@")
    with _explained(name):
        cached = hub.try_to_load_from_cache(repository, CONFIG, revision=revision or None)
        if isinstance(cached, str) and _is_complete(Path(cached).parent, weights):
            return Path(cached).parent
        if not download:
            raise UsageError(f"{name}: not in the cache of this node, expected HF_HOME on a disk that all nodes share")
        folder = Path(hub.hf_hub_download(repository, CONFIG, revision=revision or None)).parent
    check(folder)
    with _explained(name):
        wanted = [*COMPANIONS, *((INDEX, WEIGHTS) if weights else ())]
        hub.snapshot_download(repository, revision=folder.name, allow_patterns=wanted)
        if weights and (folder / INDEX).exists():
            for file in weight_files(folder):
                hub.hf_hub_download(repository, file.name, revision=folder.name)
    return folder


def config_folder(name: str) -> Path:
    """Return a folder with the config.json of a model. Of a model on the hub, no other file is downloaded."""
    if is_folder(name):
        return folder_of(name, False, lambda folder: None)
    hub = library("huggingface_hub", f"{name}: no such folder, and a download")
    repository, _, revision = name.partition("@")
    with _explained(name):
        cached = hub.try_to_load_from_cache(repository, CONFIG, revision=revision or None)
        file = cached if isinstance(cached, str) else hub.hf_hub_download(repository, CONFIG, revision=revision or None)
    return Path(file).parent


def tokenizer_folder(name: str, download: bool = True) -> Path | None:
    """Return the folder with all files of the tokenizer that --tokenizer names. None if it is one file alone."""
    path = Path(os.path.expanduser(name))
    if not is_folder(name) and path.suffix != ".json":
        return folder_of(name, False, lambda folder: None, download)
    folder = path.parent if path.name == "tokenizer.json" else path
    return folder.absolute() if all((folder / one).exists() for one in TOKENIZER_FILES) else None


def _is_complete(folder: Path, weights: bool) -> bool:
    """Return whether the cache has all that training needs. Other programs fetch only some files of a model."""
    config = json_table(folder / CONFIG, "the settings of a model")
    has_text = "vocab_size" in config and "conv_dim" not in config
    processor = "processor_config.json" if (folder / "processor_config.json").exists() else "preprocessor_config.json"
    needed = TOKENIZER_FILES if has_text else (processor,)
    files = [] if "pretrained_cfg" in config else [folder / name for name in needed]
    return all(file.exists() for file in (*files, *(weight_files(folder) if weights else ())))


@contextmanager
def _explained(name: str) -> Iterator[None]:
    """Turn the errors of the hub's library into one line. Hide its warnings, and its bars unless on a terminal."""
    errors, logger = (
        library("huggingface_hub.errors", name),
        library("huggingface_hub.utils.logging", name).get_logger(),
    )
    bars = library("huggingface_hub.utils", name)
    level, keeps_bars = logger.level, sys.stderr.isatty() or "HF_HUB_DISABLE_PROGRESS_BARS" in os.environ
    silenced = not (keeps_bars or bars.are_progress_bars_disabled())
    logger.setLevel(logging.CRITICAL)
    if silenced:
        bars.disable_progress_bars()
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # each version has its own library for HTTP, with its own errors
        raise UsageError(f"{name}: {_reason(name, error, errors)}") from None
    finally:
        logger.setLevel(level)
        if silenced:
            bars.enable_progress_bars()


def _reason(name: str, error: BaseException, errors: Any) -> str:
    response = getattr(error, "response", getattr(error.__cause__, "response", None))
    status = getattr(response, "status_code", None)
    if isinstance(error, errors.GatedRepoError):
        return "a gated model, expected access to it; accept its terms on its page of the hub, and set HF_TOKEN"
    if isinstance(error, errors.RevisionNotFoundError):
        return "no such revision, expected a branch, a tag or a commit of the model after the @"
    if isinstance(error, errors.EntryNotFoundError) and not isinstance(error, errors.LocalEntryNotFoundError):
        return f"a file is missing on the hub, expected a model with {CONFIG} and safetensors{meant(name)}"
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError) or status in (401, 403, 404):
        remedy = meant(name) or "; check the name, or set HF_TOKEN if the model is private"
        return f"no such folder, and no such model on the Hugging Face hub{remedy}"
    if isinstance(error, OSError) and error.filename:
        return f"cannot write {error.filename} ({error.strerror}), expected room in the cache; set HF_HOME"
    cause = textwrap.shorten(one_line(str(error.__cause__ or error) or type(error).__name__), 100, placeholder=" ...")
    cause = "HF_HUB_OFFLINE is set" if isinstance(error.__cause__ or error, errors.OfflineModeIsEnabled) else cause
    why = f"answers with status {status}" if status else f"cannot be reached ({cause})"
    return (
        f"not in the cache, and the Hugging Face hub {why}; run the same command once where there is a network, with "
        f"HF_HOME on a shared disk, or give a folder{meant(name)}"
    )
