"""The files of an adapter of PEFT, and what it makes of the weights of its base model.

    MODULE.lora_A.weight, MODULE.lora_B.weight          MODULE.weight + alpha / rank * B A
    MODULE.lora_embedding_A, MODULE.lora_embedding_B    the same for a table, which is stored transposed
    any other tensor, such as a trained head            takes the place of the model's own

Only plain LoRA is read. Its variants are refused by the name of their setting.
"""

import math
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.base.files import parsing, read_json
from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.base.messages.escaping import one_line
from mpitrain.errors import UsageError
from mpitrain.models.published.family import Family
from mpitrain.models.published.files import ADAPTER, ADAPTER_WEIGHTS, json_table, open_weights, prefixed, todays_name
from mpitrain.models.published.settings import Settings

WITHOUT_EFFECT = (
    r"task_type|auto_mapping|peft_version|base_model_name_or_path|revision|inference_mode|r|rank_pattern|bias|"
    r"(target|exclude)_modules|modules_to_(save|tie)|layers_(to_transform|pattern)|fan_in_fan_out|"
    r"megatron_core|qalora_group_size|eva_config"
)
"""Settings that only concern the training, or that say which tensors the adapter has."""

PREFIX = "base_model.model."

OWN_CONFIG = ("architectures", "id2label", "problem_type", "eos_token_id")
"""The settings of config.json that our export keeps in the metadata of its weights. PEFT has no place for them."""

REMEDY = "save the model's merge_and_unload() of PEFT into a new folder, or remove the adapter's files"


class Factors(NamedTuple):
    """The adapter of one module as PEFT has it: `a` (rank, inputs) and `b` (outputs, rank)."""

    a: np.ndarray
    b: np.ndarray


class Training(NamedTuple):
    """What a run must know of the adapter that it began with.

    Attributes:
        base: The name or the folder of the base model.
        rank: That of all its modules.
        alpha: Their scale times the rank.
        modules: The names of the modules that have an adapter.
        whole: The names of the tensors that it has whole.
        obstacle: What keeps it from being trained here; "" if nothing does.
    """

    base: str
    rank: int
    alpha: float
    modules: list[str]
    whole: list[str]
    obstacle: str

    @classmethod
    def read(cls, path: Path) -> "Training":
        """Read a run's file. Raise `UsageError` if it is damaged."""
        content, expected = json_table(path, "what a run knows of its adapter"), (str, int, float, list, list, str)
        if [type(content.get(name)) for name in cls._fields] != list(expected):
            raise UsageError(f"{path}: damaged, expected {', '.join(cls._fields)}; restore it")
        return cls(*(content[name] for name in cls._fields))


class MergedWeight:
    """The matrix `weight + left @ right` in float32. Indexing by two slices computes only that part."""

    dtype = np.dtype(np.float32)

    def __init__(self, weight: np.ndarray, left: np.ndarray, right: np.ndarray):
        self.weight, self._left, self._right, self.shape = weight, left, right, weight.shape

    def __getitem__(self, box: tuple[slice, slice]) -> np.ndarray:
        return self.weight[box].astype(np.float32) + self._left[box[0]] @ self._right[:, box[1]]


def unmerged(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `tensors` without the products that an adapter has added."""
    return {name: one.weight if isinstance(one, MergedWeight) else one for name, one in tensors.items()}


class PeftAdapter:
    """The adapter in `folder`. Making it raises `UsageError` unless it is plain LoRA.

    Its base model is of this `family`, and `heads` are as for `prefixed`. Names are those that transformers gives the
    modules of a model with a head today, whichever version has written the adapter.

    Attributes:
        factors: The A and the B of each adapted module.
        whole: Its other tensors, by name.
        config: The settings of the model that it changes.
    """

    def __init__(self, folder: Path, family: Family, heads: tuple[str, ...]):
        self._family = family
        self.settings, self._file = _settings(folder / ADAPTER), folder / ADAPTER_WEIGHTS
        if not self._file.exists():
            raise UsageError(
                f"{folder}: {ADAPTER} without {ADAPTER_WEIGHTS}, expected the adapter as safetensors; {REMEDY}"
            )
        tensors = {
            todays_name(name.removeprefix(PREFIX)).replace(".base_layer.", "."): tensor
            for name, tensor in open_weights(self._file).items()
        }
        self.whole: dict[str, np.ndarray] = {}
        self._tables: set[str] = set()
        pairs: dict[str, dict[str, np.ndarray]] = {}
        for name, tensor in _renamed(prefixed(tensors, family.prefix, heads), family):
            if found := re.fullmatch(r"(.+)\.lora_(?:([AB])\.weight|embedding_([AB]))", name):
                pairs.setdefault(found[1], {})[found[2] or found[3]] = tensor.astype(np.float32)
                self._tables.update([found[1]] if found[3] else [])
            else:
                self.whole[name] = tensor
        self.factors = {name: Factors(*(pair.get(one, np.empty(0)) for one in "AB")) for name, pair in pairs.items()}
        if self._tables and self.settings.taken["ensure_weight_tying"]:
            self.settings.refuse("ensure_weight_tying", "false for an adapter of the table of tokens")
        with parsing(f"{self._file}: its metadata", "expected a config in JSON", AttributeError):
            config = read_json(map_safetensors(self._file).about.get("config", "{}"))
            self.config = {name: value for name, value in config.items() if name in OWN_CONFIG}

    def applied(self, tensors: Mapping[str, np.ndarray]) -> dict[str, Any]:
        """Return the `tensors` of the base model's files as the adapter changes them."""
        merged, whole, unused = dict[str, Any](tensors), dict(self.whole), dict.fromkeys(self.factors)
        for name in tensors:
            parts = self._family.in_memory(name)
            if all(part in whole for part in parts):
                found = [whole.pop(part) for part in parts]
                merged[name] = found[0] if len(found) == 1 else np.concatenate(found)
        merged |= whole
        for name, tensor in merged.items():
            modules = [part.removesuffix(".weight") for part in self._family.in_memory(name)]
            products = [self._product(module, tensor.shape, modules) for module in modules if module in unused]
            if products:
                lefts, rights = zip(*products, strict=True)
                merged[name] = MergedWeight(tensor, np.hstack(lefts), np.vstack(rights))
                unused = {module: None for module in unused if module not in modules}
        if unused:
            self._refuse(next(iter(unused)))
        return merged

    def _product(self, module: str, shape: tuple[int, ...], modules: list[str]) -> tuple[np.ndarray, np.ndarray]:
        """Return two factors of what a `module` adds to a weight of this `shape`, whose rows these `modules` share."""
        a, b = self.factors[module]
        is_transposed = module in self._tables or re.fullmatch(self._family.inputs_first, module)
        left, right = (a.T, b.T) if is_transposed else (b, a)
        if not (a.ndim == b.ndim == 2 and len(a) == b.shape[1] and shape == (len(left) * len(modules), right.shape[1])):
            self._refuse(module)
        return np.vstack([left * self._scale(module) * (one == module) for one in modules]), right

    def _refuse(self, module: str) -> NoReturn:
        raise UsageError(
            f"{self._file}: the matrices for {one_line(module)} fit no weight of the model, expected an adapter of "
            f"this model; correct base_model_name_or_path, or remove the adapter's files"
        )

    def training(self, base: str) -> Training:
        """Return what is needed to go on training it on the model `base`."""
        sizes = sorted({(len(pair.a), self._scale(module)) for module, pair in self.factors.items()})
        obstacles = {
            "an adapter without any lora_A": not sizes,
            "an adapter with a rank_pattern": len({rank for rank, _ in sizes}) > 1,
            "an adapter with an alpha_pattern": len(sizes) > 1,
            "an adapter with a bias": self.settings.content.get("bias", "none") != "none",
        }
        rank, scale = sizes[0] if sizes else (0, 0.0)
        obstacle = next((name for name, found in obstacles.items() if found), "")
        return Training(base, rank, scale * rank, list(self.factors), list(self.whole), obstacle)

    def _scale(self, module: str) -> float:
        """Return the factor of B A. The first pattern that matches the end of the module's name gives its alpha."""
        taken, rank = self.settings.taken, len(self.factors[module].a) or 1
        with parsing(f"{self.settings.where}: alpha_pattern", "expected regular expressions", re.error):
            alphas = [alpha for end, alpha in taken["alpha_pattern"].items() if re.search(rf"(^|\.)({end})$", module)]
        alpha = float(alphas[0] if alphas else taken["lora_alpha"])
        return alpha / (math.sqrt(rank) if taken["use_rslora"] else rank)


def _renamed(tensors: Mapping[str, np.ndarray], family: Family) -> Iterator[tuple[str, np.ndarray]]:
    """Yield an adapter's tensors by today's names. The parts of a module that is now split get the same A."""
    for name, tensor in tensors.items():
        names = family.in_memory(name)
        is_whole = len(names) == 1 or ".lora_A." in name or not tensor.ndim
        yield from zip(names, [tensor] * len(names) if is_whole else np.array_split(tensor, len(names)), strict=True)


def _settings(path: Path) -> Settings:
    """Return the settings of an adapter. Raise `UsageError` for any that makes it more than plain LoRA."""
    content = json_table(path, "the settings of an adapter of PEFT")
    settings = Settings({name: value for name, value in content.items() if value is not None}, str(path))
    try:
        settings.one_of("peft_type", "LORA")
        settings.one_of("init_lora_weights", True, False, "gaussian", "eva", "orthogonal")  # others alter the model
        settings.number("lora_alpha", 8)
        settings.flag("use_rslora", False)
        settings.flag("ensure_weight_tying", False)
        settings.leave_out("the adapter's lora_dropout", "lora_dropout", 0.0)
        if not isinstance(alphas := settings.get("alpha_pattern", {}), dict):
            settings.refuse("alpha_pattern", "a number for each pattern")
        for pattern in alphas:
            Settings(alphas, f"{path}: alpha_pattern").number(pattern, 8)
        for name in settings.unknown(WITHOUT_EFFECT):
            if content[name]:
                settings.refuse(name, "plain LoRA")
    except UsageError as error:
        raise UsageError(f"{error}; {REMEDY}") from None
    return settings
