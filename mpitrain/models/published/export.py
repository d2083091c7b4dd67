"""A network back into a folder that transformers loads, or its adapters into one for PEFT, one tensor at a time."""

import json
import os
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import decoded, write_at_once
from mpitrain.base.files.output_checks import is_run
from mpitrain.base.files.tensor_files import DamagedTensors, map_safetensors, safetensors
from mpitrain.base.messages.log import logger
from mpitrain.data.editions import rules_of
from mpitrain.data.samples.preprocessing import (
    PROCESSOR,
    WHOLE_PROCESSOR,
    image_processor_for,
    processor_settings,
)
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.tokenizer_files import FIXED_CLASSES, USUAL_CLASSES, TokenizerFiles
from mpitrain.data.text.prompts import Prompting
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_of
from mpitrain.errors import UsageError
from mpitrain.models.published.adapter import OWN_CONFIG, PREFIX, unmerged
from mpitrain.models.published.built_in_gpt import as_gpt2, gpt2_weights
from mpitrain.models.published.family import Head
from mpitrain.models.published.files import (
    ADAPTER,
    ADAPTER_WEIGHTS,
    COMPANIONS,
    CONFIG,
    GENERATION,
    INDEX,
    MORE_TEMPLATES,
    SENTENCE_FILES,
    TEMPLATE,
    TOKENIZER,
    TOKENIZER_CONFIG,
    TYPES,
    VOCABULARIES,
    WEIGHTS,
    as_json,
    files_in,
    matches,
    write_files,
)
from mpitrain.models.published.lora import modules_to_save, projections_of, target_modules, to_peft
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.names import Stored, look_up, same
from mpitrain.models.published.resnet import TIMM_RESNET
from mpitrain.models.published.source import Published
from mpitrain.models.published.stems import resized_positions
from mpitrain.models.published.vocabulary import row_blocks
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.lora import A, B
from mpitrain.nn.notes import notes_on
from mpitrain.nn.selection import select

ABOUT = {"format": "pt", "written_by": "mpitrain"}

LAYOUTS = {"transformers": (WEIGHTS, CONFIG), "peft": (ADAPTER_WEIGHTS, ADAPTER)}
"""The files of the weights and of the settings in each."""

PLAIN_TOKENIZER = "PreTrainedTokenizerFast"

DTYPES = ("float32", "bfloat16", "float16")

USUAL_EXTRACTOR = {"feature_extractor_type": "Wav2Vec2FeatureExtractor", "sampling_rate": 16000, "do_normalize": True}
"""What training assumes for a model of sound that has no feature extractor of its own."""


class Exported(NamedTuple):
    """What an export has written: how many `tensors` and bytes, and the type that its config.json names."""

    tensors: int
    nbytes: int
    dtype: str


def save_pretrained(
    model: Layer,
    folder: str | os.PathLike[str],
    weights: Mapping[str, Any] | None = None,
    *,
    dtype: str | None = None,
    schema: Schema | None = None,
    layout: str = "transformers",
) -> Exported:
    """Write a model as transformers does, or its adapters as PEFT does, with its tokenizer or preprocessor.

    Call it in one process. A ResNet of timm is written in timm's layout.

    Args:
        model: A model from `pretrained`; or from `gpt`, which is written as a GPT-2.
        folder: Where to write. It must not hold a model, unless that is an earlier export.
        weights: All parameters and buffers by name. Default: those that the model has now, as after
            `mpitrain.load`. Without a run's folder, pass `dict(trainer.weights())`.
        dtype: "float32", "bfloat16" or "float16". Default: each tensor has its published type if that rounds nothing,
            else float32.
        schema: That of the training data. With it the export stops where their answers end, and gives numbers to
            predict in their unit. Default: that of the model's last `Trainer`, or of the run that was loaded into it.
        layout: "transformers" merges LoRA's adapters into the weights. "peft" writes only the adapters, the modules
            that have learnt beside them, and the name of the base model.

    Returns:
        The number of tensors and of bytes, and the type that config.json names.

    Raises:
        UsageError: The folder holds another model, or cannot be written.
    """
    if not isinstance(model, Pretrained):
        with as_gpt2(model, schema) as twin:
            renamed = gpt2_weights(_present(model) if weights is None else weights)
            return save_pretrained(twin, folder, renamed, dtype=dtype, layout=layout)
    if dtype not in (None, *DTYPES):
        raise UsageError(f"dtype {dtype}: expected one of {', '.join(DTYPES)}")
    if layout not in LAYOUTS:
        raise UsageError(f"layout {layout}: expected one of {', '.join(LAYOUTS)}")
    import ml_dtypes  # noqa: F401  (NumPy knows bfloat16 from it)

    scaling = notes_on(model).scaling
    if schema is None and scaling is not None and scaling.schema is not None and scaling.schema.preprocessing:
        schema = scaling.schema
    folder, kind = Path(os.path.expanduser(folder)), _AdapterTensors if layout == "peft" else _Tensors
    tensors = kind(model, _present(model) if weights is None else weights, schema)
    sources = [Path(model.published.name)]
    with suppress(UsageError):  # a model from scratch has not read its adapter, which may be of any kind
        sources.append(Path(model.published.base))
    _check_free(folder, sources, layout)
    kinds, ending = tensors.kinds(dtype), _ending(model, schema)
    companions = model._task.export_files(_companions(model, schema), model, schema)
    types = {kind.name for kind, _ in kinds.values() if "float" in kind.name}
    dtype = types.pop() if len(types) == 1 else "float32"
    config = _config(model, dtype, schema) | ending
    if ending and GENERATION in companions:
        companions[GENERATION] = as_json(json.loads(decoded(companions[GENERATION])) | ending)
    (weights_file, config_file), about = LAYOUTS[layout], ABOUT
    if isinstance(tensors, _AdapterTensors):
        about = ABOUT | {"config": json.dumps({name: config[name] for name in OWN_CONFIG if name in config})}
        config, companions = tensors.config(), _with_tokenizer_class(companions, config)
    blocks = (_converted(name, block, kinds[name][0]) for name, block in tensors.blocks())
    named = {tensors.in_file(name): kind for name, kind in kinds.items()}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        write_at_once(folder / weights_file, safetensors(named, blocks, about))
        for name in files_in(folder, COMPANIONS):  # of an earlier export
            (folder / name).unlink()
        write_files(folder, companions | {config_file: as_json(config)})
    except OSError as error:
        raise UsageError(f"{folder}: cannot be written: {error.strerror}; choose another folder") from None
    if _hears_padding(model, schema):
        logger.warning(
            "%s: this model takes no mask, so it hears padding. For the answers of `predict`, call its feature "
            "extractor with padding='max_length', max_length=extractor.max_length, truncation=True",
            folder,
        )
    return Exported(len(kinds), (folder / weights_file).stat().st_size, dtype)


def check_base(model: Pretrained, weights: Mapping[str, Any]) -> None:
    """Raise `UsageError` unless the frozen `weights` are those of the base model, to which its adapter is added."""
    remedy = "use --layout transformers"
    try:
        base = Published.fetch(model.published.base)
    except UsageError as error:
        raise UsageError(f"--layout peft needs the base model, to compare its weights: {error}; or {remedy}") from None
    tensors = _AdapterTensors(model, weights, None)
    if other := sorted(tensors.differing(unmerged(base.tensors))):
        raise UsageError(
            f"--layout peft: {other[0]} is frozen with other values than {base.name} has, expected the same, since the "
            f"adapter is added to that model; {remedy}"
        )


def _present(model: Layer) -> dict[str, Any]:
    arrays = {
        joined(path, name): array
        for path, layer in leaves(model)
        for name, array in {**layer.values, **layer.running}.items()
    }
    if any(array.dtype.itemsize < 4 for array in arrays.values()):
        raise UsageError("save_pretrained: the model has rounded copies of its weights; pass dict(trainer.weights())")
    return arrays


def _companions(model: Pretrained, schema: Schema | None) -> dict[str, bytes]:
    """Return the files that describe the model's inputs: the published ones, with what the training has changed."""
    files, own = model.published.companions(), model.preprocessing
    trained = own if schema is None or schema.preprocessing is None else schema.preprocessing
    if own.takes in ("images", "sound"):
        if own.library == "timm":  # whose config.json has all that
            return files
        if own.takes == "images":
            settings = image_processor_for(model.published.inputs, model.published.folder, trained)
        else:
            settings = processor_settings(model.published.inputs, own.takes).content or USUAL_EXTRACTOR
            if schema is not None and _hears_padding(model, schema):
                settings = settings | {"max_length": schema.shape[0]}
        files.pop(WHOLE_PROCESSOR, None)
        return files | {PROCESSOR: as_json(settings)}
    if schema is None:
        return files
    if schema.tokenizer and schema.preprocessing is not None and not _describe_trained_tokenizer(files, model, schema):
        kept = (GENERATION, TEMPLATE, f"{MORE_TEMPLATES}/*", *SENTENCE_FILES)
        files = {name: content for name, content in files.items() if matches(name, kept)} | _plain_tokenizer(schema)
    if schema.kind == "texts" and (TOKENIZER in files or own.tokenizer):  # `predict` cuts texts to this length
        settings = json.loads(decoded(files.get(TOKENIZER_CONFIG, b"{}")))
        files[TOKENIZER_CONFIG] = as_json(settings | {"model_max_length": trained.cut or schema.shape[0]})
    return files


def _with_tokenizer_class(files: dict[str, bytes], config: Mapping[str, Any]) -> dict[str, bytes]:
    """Return the `files` with the tokenizer's class that the model's `config` implies: an adapter's folder has none."""
    settings, kind = json.loads(decoded(files.get(TOKENIZER_CONFIG, b"{}"))), config.get("model_type", "")
    named = settings.get("tokenizer_class") or config.get("tokenizer_class")
    implied = FIXED_CLASSES.get(kind) or named or USUAL_CLASSES.get(kind)
    if not implied or named == PLAIN_TOKENIZER or not any(matches(one, (TOKENIZER, *VOCABULARIES)) for one in files):
        return files
    return files | {TOKENIZER_CONFIG: as_json(settings | {"tokenizer_class": implied})}


def _describe_trained_tokenizer(files: Mapping[str, bytes], model: Pretrained, schema: Schema) -> bool:
    """Return whether transformers, given these `files` and the model's config.json, tokenizes as the training did.

    It does not after --tokenizer FILE, or with a class that does not fit, nor always for the runs of earlier releases.
    """
    own, trained = model.preprocessing, schema.preprocessing or model.preprocessing
    has_class = json.loads(decoded(files.get(TOKENIZER_CONFIG, b"{}"))).get("tokenizer_class")
    if model.published.other_tokenizer and not has_class:  # then the model's family gives the class
        return False
    if not TokenizerFiles(model.published.inputs, model.published.folder).fits_class():
        return False
    same_steps = (schema.tokenizer, trained.token_types) == (own.tokenizer, own.token_types)
    return same_steps and set(trained.special_tokens) <= set(own.special_tokens)


def _plain_tokenizer(schema: Schema) -> dict[str, bytes]:
    """Return the files of a run's tokenizer, for the class that uses tokenizer.json as it is."""
    tokenizer, trained, definition = tokenizer_of(schema), schema.preprocessing, json.loads(schema.tokenizer)
    assert isinstance(tokenizer, ModelTokenizer) and trained is not None
    settings: dict[str, Any] = {"tokenizer_class": PLAIN_TOKENIZER, **tokenizer.named}
    if not (schema.dialogue and rules_of(schema.edition, by_name=False).tokenizes_as_transformers):
        settings |= tokenizer.special  # today's chat templates see only the named ones
    if trained.longest:
        settings["model_max_length"] = trained.longest
    if trained.tool_template:
        templates = {"default": trained.template, "tool_use": trained.tool_template}
        settings["chat_template"] = [{"name": name, "template": text} for name, text in templates.items()]
    elif trained.template:
        settings["chat_template"] = trained.template
    if trained.takes == "whole text":
        settings["model_input_names"] = ["input_ids", *["token_type_ids"] * trained.token_types, "attention_mask"]
        if not definition.get("post_processor") and tokenizer.frame(1).added:
            ends = {one: [tokenizer.special[f"{one}_token"], tokenizer.id_of(f"{one}_token")] for one in ("sep", "cls")}
            definition["post_processor"] = {"type": "BertProcessing", **ends}
    return {TOKENIZER: json.dumps(definition).encode(), TOKENIZER_CONFIG: as_json(settings)}


def _ending(model: Pretrained, schema: Schema | None) -> dict[str, Any]:
    """Return the setting that makes transformers stop where `mpitrain generate` does. It does not ask the tokenizer."""
    if schema is None or model.published.family.takes != "next token":
        return {}
    ends = list(model.published.end_tokens)
    try:
        ends += sorted(Prompting(schema).ends().difference(ends)) if schema.tokenizer else []
    except UsageError:  # the template of an early run does not show the end of an answer, which has no special token
        added = json.loads(schema.tokenizer).get("added_tokens") or ()
        ends += [token["id"] for token in added if token.get("special") and token["id"] not in ends]
    return {"eos_token_id": ends[0] if len(ends) == 1 else ends or None}


def _hears_padding(model: Pretrained, schema: Schema | None) -> bool:
    """Return whether the model was trained on padded clips without a mask."""
    return schema is not None and schema.kind == "series" and not schema.task and not model.preprocessing.masked


def _check_free(folder: Path, sources: list[Path], layout: str) -> None:
    """Raise `UsageError` if the export would overwrite a source, or anything but an earlier export of its `layout`."""
    if folder.match("checkpoints/*") and folder.name.isdecimal() and is_run(folder.parent.parent):
        raise UsageError(f"{folder}: the place of a checkpoint, which its run will delete; expected another folder")
    if layout == "peft" and (found := files_in(folder, (WEIGHTS, INDEX, CONFIG))):
        raise UsageError(f"{folder}: it has {found[0]}, which the adapter would change; expected a new folder")
    if layout != "peft" and (folder / ADAPTER).exists():
        raise UsageError(
            f"{folder}: it has {ADAPTER}, which transformers would apply to the export; expected a new folder"
        )
    found = files_in(folder, (*LAYOUTS[layout], INDEX, *COMPANIONS))
    if not found:
        return
    try:
        about = map_safetensors(folder / LAYOUTS[layout][0]).about
        ours = ABOUT.items() <= about.items() and not any(map(folder.samefile, filter(Path.exists, sources)))
    except (OSError, DamagedTensors):
        ours = False
    if not ours:
        raise UsageError(f"{folder}: it has {found[0]}, which would be lost; expected a new or an empty folder")


class _Tensors:
    """The tensors of a published file, made of our `weights`, which may be lazy."""

    def __init__(self, model: Pretrained, weights: Mapping[str, Any], schema: Schema | None):
        self._model, self._weights, self._schema = model, weights, schema
        self._entries = list(model.in_files())
        self._adapters = {f"{one.path}.weight": one.layer.adapter for one in projections_of(model) if one.layer.adapter}
        if not model.ties:  # then transformers wants both of each pair
            twins = dict(model.published.family.twins)
            self._entries += [
                (name, shape, same(twins[stored.names[0]]))
                for name, shape, stored in self._entries
                if stored.names[0] in twins
            ]
        for name, shape in model.shapes().items():
            if name not in weights or tuple(weights[name].shape) != shape:
                found = tuple(weights[name].shape) if name in weights else "none"
                raise UsageError(f"weights: found {found} for {name}, expected shape {shape}: those of this model")
        means = [stored.names[0] for name, _, stored in self._entries if name.endswith(".mean")]
        self._counters = [name.replace("running_mean", "num_batches_tracked") for name in means]
        if size := _new_image_size(model, schema):
            resized = resized_positions(model, weights, size)
            self._weights = ChainMap(resized, weights)  # type: ignore[arg-type]
            self._entries = [(n, resized[n].shape if n in resized else shape, how) for n, shape, how in self._entries]

    def in_file(self, name: str) -> str:
        """Return the name under which a tensor is written. A model without a head has no prefix."""
        return name.removeprefix(self._model.published.family.prefix * (self._model._task.head is Head.VECTORS))

    def kinds(self, dtype: str | None) -> dict[str, tuple[np.dtype, tuple[int, ...]]]:
        """Return the type and the shape of each tensor, in the order of `blocks`."""
        kinds, published = {name: (np.dtype(np.int64), tuple[int, ...]()) for name in self._counters}, {}
        if dtype is None:
            published = {name: kind for name, kind in self._model.published_types.items() if kind in DTYPES}
        for name, shape, stored in self._entries:
            types = {theirs: np.dtype(dtype or published.get(theirs, "float32")) for theirs in stored.names}
            if any(theirs in published for theirs in types):
                for theirs, block in self._blocks_of(name, shape, stored):
                    if not np.array_equal(block.astype(types[theirs]).astype(np.float32), block):
                        types[theirs] = np.dtype(np.float32)
            kinds |= {one: (types[one], size) for one, size in zip(stored.names, stored.shapes(shape), strict=True)}
        return kinds

    def blocks(self) -> Iterator[tuple[str, np.ndarray]]:
        """Yield each tensor with its name, whole or in blocks of rows."""
        for name in self._counters:
            yield name, np.zeros((), np.int64)
        for entry in self._entries:
            yield from self._blocks_of(*entry)

    def _blocks_of(self, name: str, shape: tuple[int, ...], stored: Stored) -> Iterator[tuple[str, np.ndarray]]:
        layer, _, own = name.rpartition(".")
        adapter = self._adapters.get(name)
        if not (adapter or stored.axes or len(shape) < 2):  # as the tables of tokens, which are the largest
            for box in row_blocks(shape):
                yield stored.names[0], np.asarray(self._weights[name][box], np.float32)
            return
        array = self._whole(name)
        if adapter:
            array = adapter.merged(array, self._whole(joined(layer, A)), self._whole(joined(layer, B)))
        if layer == "head" and self._schema is not None and self._schema.target_deviation:
            array = array * np.array(self._schema.target_deviation, np.float32)
            array = array + np.array(self._schema.target_mean, np.float32) if own == "bias" else array
        yield from stored.tensors(array)

    def _whole(self, name: str) -> np.ndarray:
        return np.asarray(self._weights[name], np.float32)


class _AdapterTensors(_Tensors):
    """The tensors of an adapter of PEFT: LoRA's factors, and those of all modules that are not the base model's."""

    def __init__(self, model: Pretrained, weights: Mapping[str, Any], schema: Schema | None):
        super().__init__(model, weights, schema)
        self._weights = weights  # the base model keeps its size of images
        if _new_image_size(model, schema):
            logger.warning("the base model has another size of images: call it with interpolate_pos_encoding=True")
        if not self._adapters:
            raise UsageError("--layout peft: no adapters, expected a training with --lora; use --layout transformers")
        self._adapter, self._factors = next(iter(self._adapters.values())), to_peft(model, weights)
        self._adapters, self._counters = {}, []
        entries = [(name, shape, self._renamed(stored)) for name, shape, stored in model.in_files()]
        changed, shapes = self._changed(), model.shapes()
        mixtures = tuple(f"{path}." for path, layer in leaves(model) if isinstance(layer, MixtureOfExperts))
        if trained := sorted(name for name in changed if name.startswith(mixtures)):
            raise UsageError(
                f"--layout peft: {trained[0]} has learnt, expected frozen experts and routers, since PEFT would not "
                f"load them; use --layout transformers"
            )
        tied = [user for user, owner in model.ties.items() if owner in changed]
        entries += [(model.ties[user], shapes[model.ties[user]], look_up(model.published.names, user)) for user in tied]
        self._is_tied = bool(tied)
        self._saved = modules_to_save([one for name, _, stored in entries if name in changed for one in stored.names])
        inside = tuple(f"{module}." for module in self._saved)
        self._entries = [entry for entry in entries if entry[2].names[0].startswith(inside)]
        if both := [module for module in self._factors if f"{module}.".startswith(inside)]:
            raise UsageError(
                f"--layout peft: {both[0]} has an adapter and other trained weights, expected one of the two; use "
                f"--layout transformers"
            )

    def _renamed(self, stored: Stored) -> Stored:
        """Return an entry with the names that PEFT knows. Of two tied tensors, that is the one in the inner module."""
        family = self._model.published.family
        names = (part for name in stored.names for part in family.in_memory(dict(family.twins).get(name, name)))
        return stored._replace(names=tuple(names))

    def _learning(self) -> set[str]:
        model = self._model
        return set(model.shapes()) - select(model, model.always_frozen, "freeze") - {b.name for b in model.buffers()}

    def _changed(self) -> set[str]:
        """Return the parameters that learn, and those that differ from the published weights, if these are at hand."""
        published = self._model.published
        is_at_hand = not (published.folder / TYPES).exists()
        return self._learning() | (self.differing(unmerged(published.tensors)) if is_at_hand else set())

    def differing(self, base: Mapping[str, Any]) -> set[str]:
        """Return the frozen parameters whose values are not those in the tensors of a `base` model."""
        learning, found = self._learning(), set()
        for name, shape, stored in self._model.in_files():
            starts = dict.fromkeys(stored.names, 0)
            for theirs, block in () if name in learning else self._blocks_of(name, shape, stored):
                published = base[theirs][starts[theirs] : starts[theirs] + len(block)] if theirs in base else block[:0]
                starts[theirs] += len(block)
                if not any(np.array_equal(block, published.astype(kind)) for kind in DTYPES):  # training may round
                    found.add(name)
        return found

    def kinds(self, dtype: str | None) -> dict[str, tuple[np.dtype, tuple[int, ...]]]:
        kinds = {name: (np.dtype(dtype or "float32"), array.shape) for name, array in self._factor_tensors()}
        return kinds | super().kinds(dtype)

    def in_file(self, name: str) -> str:
        return PREFIX + super().in_file(name)

    def blocks(self) -> Iterator[tuple[str, np.ndarray]]:
        yield from self._factor_tensors()
        yield from super().blocks()

    def _factor_tensors(self) -> Iterator[tuple[str, np.ndarray]]:
        for module, (a, b) in self._factors.items():
            yield from ((f"{module}.lora_A.weight", a), (f"{module}.lora_B.weight", b))

    def config(self) -> dict[str, Any]:
        """Return the content of adapter_config.json."""
        model, family, base = self._model, self._model.published.family, self._model.published.base
        name, _, revision = (base, "", "") if os.path.isabs(base) else base.partition("@")
        entry, in_file = model._task, super().in_file
        architecture = family.architectures[entry.head]
        modules = {name.partition(".")[0] for _, _, stored in model.in_files() for name in stored.names}
        has_head = all(name in self._saved for name in modules if name.endswith("classifier"))  # as SEQ_CLS needs it
        task = entry.peft if family.takes in ("next token", "whole text") and has_head else None
        alpha = round(self._adapter.scale * self._adapter.rank, 12)
        return {
            "peft_type": "LORA",
            "task_type": task,
            "auto_mapping": None if task else {"base_model_class": architecture, "parent_library": "transformers"},
            "base_model_name_or_path": name,
            "revision": revision or None,
            "r": self._adapter.rank,
            "lora_alpha": int(alpha) if alpha.is_integer() else alpha,
            "target_modules": list(map(in_file, target_modules(model, self._factors, self._saved))),
            "modules_to_save": list(map(in_file, self._saved)) or None,
            "fan_in_fan_out": any(re.fullmatch(family.inputs_first, module) for module in self._factors),
            "inference_mode": True,
        } | ({"ensure_weight_tying": True} if self._is_tied else {})


def _converted(name: str, block: np.ndarray, dtype: np.dtype) -> np.ndarray:
    with np.errstate(over="ignore"):
        converted = block.astype(dtype, copy=False)
    if not np.isfinite(converted).all():
        remedy = "export as float32 or bfloat16" if np.isfinite(block).all() else "train again"
        raise UsageError(f"{name}: infinite or NaN as {dtype.name}, expected finite weights; {remedy}")
    return converted


def _config(model: Pretrained, dtype: str, schema: Schema | None) -> dict[str, Any]:
    """Return the published settings, with the head, the classes and the type of the export."""
    family, classes = model.published.family, model.classes
    stale = ("_name_or_path", "num_labels", "_num_labels", "id2label", "label2id", "problem_type", "label_descriptions")
    config = {name: value for name, value in model.published.settings.items() if name not in stale}
    if size := _new_image_size(model, schema):
        config[family.image_size] = size[0] if size[0] == size[1] else list(size)
    config |= dict(family.exported) | {name: dtype for name in ("dtype", "torch_dtype") if name in config}
    if family is TIMM_RESNET:
        about = config.get("pretrained_cfg", {}) | {"num_classes": len(classes)}
        if schema is not None and schema.shape[:2] != model.preprocessing.size:
            about = {name: value for name, value in about.items() if name not in ("test_input_size", "test_crop_pct")}
            about["input_size"] = [3, *schema.shape[:2]]
        return config | {"num_classes": len(classes), "label_names": list(classes), "pretrained_cfg": about}
    config |= {"architectures": [family.architectures[model._task.head]], "dtype": dtype}
    return config | model._task.export_settings(model, schema)


def _new_image_size(model: Pretrained, schema: Schema | None) -> tuple[int, ...]:
    """Return the size of the training's images, if transformers would refuse it with the published settings."""
    fixed = model.published.image_size
    return schema.shape[:2] if fixed and schema is not None and schema.shape[:2] != fixed else ()
