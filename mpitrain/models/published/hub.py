"""Find a model's folder, or download it from the Hugging Face hub. A model that is whole in the cache needs no network.

Other programs fetch only some files of a model. So the cache is held against the list of the files that the hub has for
that commit. The list never changes, and is kept in the cache, too.
"""

import json
import logging
import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from mpitrain.base.files import write_at_once
from mpitrain.base.messages.escaping import one_line
from mpitrain.data.loading.extras import library
from mpitrain.errors import UsageError
from mpitrain.models.published.files import (
    ADAPTER,
    ADAPTER_WEIGHTS,
    COMPANIONS,
    CONFIG,
    INDEX,
    TOKENIZER,
    TOKENIZER_SETTINGS,
    VOCABULARIES,
    WEIGHTS,
    base_of,
    files_in,
    json_table,
    matches,
    weight_files,
)

TESTED = (
    "distilbert/distilgpt2",
    "openai-community/gpt2",
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "google-bert/bert-base-uncased",
    "distilbert/distilbert-base-uncased",
    "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    "FacebookAI/roberta-base",
    "FacebookAI/xlm-roberta-base",
    "answerdotai/ModernBERT-base",
    "google/vit-base-patch16-224",
    "facebook/dinov2-small",
    "microsoft/resnet-50",
    "timm/resnet18.a1_in1k",
    "facebook/wav2vec2-base-960h",
)
"""The models on whose published weights the tests compare us with transformers."""

LISTS = ("trees", "mpitrain")
"""Where a model's cache has the list of a commit's files: the folder of newer versions of huggingface_hub, and ours."""

NOT_ON_NODE = "not in the cache of this node, expected HF_HOME on a disk that all nodes share"

PATIENCE = 10  # seconds to wait for that list: a compute node's firewall may never answer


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
    folder = _snapshot(name, (CONFIG, ADAPTER), download)
    if (folder / CONFIG).exists():
        check(folder)
    _complete(name, folder, weights, download)
    if weights and (folder / ADAPTER).exists():
        _check_base(name, folder)
    return folder


def folders_of(
    name: str, weights: bool, check: Callable[[Path], object], download: bool = True
) -> tuple[Path, Path | None]:
    """Return the folder of a model and None; for an adapter alone, its base model's and its own. See `folder_of`."""
    folder = folder_of(name, weights, check, download)
    if not (base := base_of(folder, weights)):
        return folder, None
    try:
        whole = folder_of(base, weights, check, download)
        if base_of(whole, weights):
            raise UsageError(f"{base}: an adapter, too, expected a whole model")
    except UsageError as error:
        raise UsageError(f"{name}: an adapter, whose base_model_name_or_path in {ADAPTER} is {error}") from None
    return whole, folder


def config_folder(name: str) -> Path:
    """Return a folder with the config.json of a model, or of an adapter's base. No other file is downloaded."""

    def folder(name: str) -> Path:
        return folder_of(name, False, lambda _: None) if is_folder(name) else _snapshot(name, (CONFIG, ADAPTER), True)

    own = folder(name)
    return folder(base) if (base := base_of(own, False)) else own


def tokenizer_folder(name: str, download: bool = True) -> Path | None:
    """Return the folder with all files of the tokenizer that --tokenizer names. None if it is one file alone."""
    path = Path(os.path.expanduser(name))
    if not is_folder(name) and path.suffix != ".json":
        folder = _snapshot(name, (TOKENIZER,), download)
        _complete(name, folder, False, download)
        return folder
    folder = path.parent if path.name == TOKENIZER else path
    return folder.absolute() if (folder / TOKENIZER).exists() and files_in(folder, TOKENIZER_SETTINGS) else None


def _hub(name: str) -> Any:
    return library("huggingface_hub", f"{name}: no such folder, and a download")


def _snapshot(name: str, files: tuple[str, ...], download: bool) -> Path:
    """Return the cache's folder for the commit that `name` means, with one of these `files` in it."""
    hub, (repository, _, revision) = _hub(name), name.partition("@")
    with _explained(name, f"a model with {CONFIG} and safetensors" if CONFIG in files else f"a {files[0]}"):
        for file in files:
            if isinstance(path := hub.try_to_load_from_cache(repository, file, revision=revision or None), str):
                return Path(path).parent
        if not download:
            raise UsageError(f"{name}: {NOT_ON_NODE}")
        errors = library("huggingface_hub.errors", name)
        for file in files[:-1]:
            try:
                return Path(hub.hf_hub_download(repository, file, revision=revision or None)).parent
            except errors.EntryNotFoundError as error:
                if isinstance(error, errors.LocalEntryNotFoundError):  # the hub has not answered
                    raise
        return Path(hub.hf_hub_download(repository, files[-1], revision=revision or None)).parent


def _complete(name: str, folder: Path, weights: bool, download: bool) -> None:
    """Download the files that the cache's `folder` lacks. If that fails, it may still serve."""
    listed = _kept_list(folder)
    try:
        listed = _fetch_list(name, folder, download) if listed is None else listed
        while missing := _missing(folder, listed, weights):  # the index names more files
            if not download:
                raise UsageError(f"{name}: {NOT_ON_NODE}")
            with _explained(name, missing[0], f"{missing[0]} is "):
                _hub(name).hf_hub_download(name.partition("@")[0], missing[0], revision=folder.name)
            if not (folder / missing[0]).exists():
                raise UsageError(f"{name}: {missing[0]} is not in {folder} after its download; delete that folder")
    except UsageError:
        if not _may_serve(folder, listed, weights):
            raise


def may_lack(folder: Path, file: str) -> bool:
    """Return whether the hub may have a file that is not in the cache's `folder` of a commit."""
    if folder.parent.name != "snapshots":
        return False
    is_known = (folder / file).exists() or (folder.parents[1] / ".no_exist" / folder.name / file).exists()
    return not is_known and _kept_list(folder) is None


def _missing(folder: Path, listed: list[str], weights: bool) -> list[str]:
    """Return those of the `listed` files that are needed, and not in the folder."""
    needed = [one for one in listed if matches(one, (CONFIG, *COMPANIONS))]
    if weights or CONFIG not in listed:
        needed += [one for one in (ADAPTER, ADAPTER_WEIGHTS) if one in listed]
    if weights:
        if WEIGHTS in listed:
            needed.append(WEIGHTS)
        elif INDEX in listed:
            needed += [file.name for file in weight_files(folder)] if (folder / INDEX).exists() else [INDEX]
    return [one for one in needed if not (folder / one).exists()]


def _may_serve(folder: Path, listed: list[str] | None, weights: bool) -> bool:
    """Return whether the cache has the weights, and is not known to lack a file that changes the model."""
    if listed is not None:
        spare = VOCABULARIES if (folder / TOKENIZER).exists() else ()
        return all(matches(one, spare) for one in _missing(folder, listed, weights))
    wanted = weight_files(folder) if (folder / CONFIG).exists() else [folder / ADAPTER_WEIGHTS]
    return not weights or all(file.exists() for file in wanted)


def _kept_list(folder: Path) -> list[str] | None:
    """Return the names of all files that the hub has for the commit of the cache's `folder`; None if not known."""
    for place in LISTS:
        with suppress(UsageError):  # a list that is missing or damaged is fetched again
            files = json_table(folder.parents[1] / place / f"{folder.name}.json", "a list of files").get("files")
            if isinstance(files, dict | list) and files:
                return list(map(str, files))
    return None


def _fetch_list(name: str, folder: Path, download: bool) -> list[str]:
    """Ask the hub for the names of all files of the commit of the cache's `folder`, and keep them."""
    if not download:
        raise UsageError(f"{name}: {NOT_ON_NODE}")
    with _explained(name, "a list of its files"):
        about = _hub(name).model_info(name.partition("@")[0], revision=folder.name, timeout=PATIENCE)
        files = [str(file.rfilename) for file in about.siblings]
    path = folder.parents[1] / LISTS[-1] / f"{folder.name}.json"
    with suppress(OSError):  # in a cache that is read-only, the hub is asked each time
        path.parent.mkdir(exist_ok=True)
        write_at_once(path, [json.dumps({"files": files}).encode()])
    return files


def _check_base(name: str, folder: Path) -> None:
    """Refuse an adapter on the hub that names another model: the weights beside it may or may not include it."""
    base = json_table(folder / ADAPTER, "the settings of an adapter of PEFT").get("base_model_name_or_path")
    if base != name.partition("@")[0] and weight_files(folder)[0].exists():
        raise UsageError(
            f"{name}: weights, and an adapter for {one_line(str(base))}, expected one of the two; download the model "
            f"into a folder: with {ADAPTER} there the adapter is added to the weights, without it they are taken alone"
        )


@contextmanager
def _explained(name: str, expected: str, subject: str = "") -> Iterator[None]:
    """Turn the errors of the hub's library into one line. Hide its warnings, and its bars unless on a terminal.

    `expected` is what the hub should have. `subject` stands before "not in the cache", if that is only one file.
    """
    errors, theirs = (
        library("huggingface_hub.errors", name),
        library("huggingface_hub.utils.logging", name).get_logger(),
    )
    bars = library("huggingface_hub.utils", name)
    level, keeps_bars = theirs.level, sys.stderr.isatty() or "HF_HUB_DISABLE_PROGRESS_BARS" in os.environ
    silenced = not (keeps_bars or bars.are_progress_bars_disabled())
    theirs.setLevel(logging.CRITICAL)
    if silenced:
        bars.disable_progress_bars()
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # each version has its own library for HTTP, with its own errors
        raise UsageError(f"{name}: {_reason(name, error, errors, expected, subject)}") from None
    finally:
        theirs.setLevel(level)
        if silenced:
            bars.enable_progress_bars()


def _reason(name: str, error: BaseException, errors: Any, expected: str, subject: str) -> str:
    response = getattr(error, "response", getattr(error.__cause__, "response", None))
    status = getattr(response, "status_code", None)
    if isinstance(error, errors.GatedRepoError):
        return "a gated model, expected access to it; accept its terms on its page of the hub, and set HF_TOKEN"
    if isinstance(error, errors.RevisionNotFoundError):
        return "no such revision, expected a branch, a tag or a commit of the model after the @"
    if isinstance(error, errors.EntryNotFoundError) and not isinstance(error, errors.LocalEntryNotFoundError):
        return f"a file is missing on the hub, expected {expected}{meant(name)}"
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError) or status in (401, 403, 404):
        remedy = meant(name) or "; check the name, or set HF_TOKEN if the model is private"
        return f"no such folder, and no such model on the Hugging Face hub{remedy}"
    if isinstance(error, OSError) and error.filename:
        return f"cannot write {error.filename} ({error.strerror}), expected room in the cache; set HF_HOME"
    cause = textwrap.shorten(one_line(str(error.__cause__ or error) or type(error).__name__), 100, placeholder=" ...")
    cause = "HF_HUB_OFFLINE is set" if isinstance(error.__cause__ or error, errors.OfflineModeIsEnabled) else cause
    why = f"answers with status {status}" if status else f"cannot be reached ({cause})"
    return (
        f"{subject}not in the cache, and the Hugging Face hub {why}; run the same command once where there is a "
        f"network, with HF_HOME on a shared disk, or give a folder{meant(name)}"
    )
