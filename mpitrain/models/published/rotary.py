"""The rotary positions of a config.json, and the ways in which models for long texts slow their frequencies down.

transformers 4 writes `rope_theta` and `rope_scaling`. Version 5 writes `rope_parameters`, which has both.

    linear      all frequencies are divided by `factor`                        Chen et al. 2023
    llama3      only those that turn a few times in the original context       Grattafiori et al. 2024
    yarn        the same by another ramp; and queries and keys grow            Peng et al. 2023
    longrope    each has its own divisor; and queries and keys grow            Ding et al. 2024
"""

import math
from typing import Any

import numpy as np

from mpitrain.models.published.settings import Settings
from mpitrain.ops.rotary import Rotary

ORIGINAL, POSITIONS = "original_max_position_embeddings", "max_position_embeddings"
FULL, SLIDING = "full_attention", "sliding_attention"  # the types of layers

Scaled = tuple[np.ndarray, float]
"""The frequencies, and the factor of queries and keys."""


def rotary_of(
    config: Settings,
    head_width: int,
    base: float = 10000.0,
    *,
    base_name: str = "rope_theta",
    layer_type: str = "",
    as_phi: bool = False,
) -> float | Rotary:
    """Return the rotary positions as `Attention` takes them. `config` must have read `max_position_embeddings`.

    Args:
        config: The model's settings.
        head_width: The features of a head.
        base: The default of the setting `base_name`.
        base_name: The setting that has the base in transformers 4.
        layer_type: The key in `rope_parameters`, if the family has a table for each type of layer. Then `rope_scaling`
            holds only for full attention.
        as_phi: Follow Phi-3: it may turn a part of each head, and LongRoPE is its only scaling, under three names.
    """
    rope = _table(config, layer_type)
    base = rope.number("rope_theta", config.number(base_name, base))
    share = rope.number("partial_rotary_factor", config.number("partial_rotary_factor", 1.0))
    turned = int(head_width * share)
    if share != 1 and not (as_phi and share < 1 and turned and turned % 2 == 0):
        given = rope if "partial_rotary_factor" in rope.content else config
        given.refuse("partial_rotary_factor", "a share with an even number of features" if as_phi else "1")
    scalings = dict.fromkeys(("longrope", "su", "yarn"), _longrope) if as_phi else SCALINGS
    kind = rope.one_of("rope_type" if "rope_type" in rope.content else "type", "default", *scalings)
    frequencies, factor = base ** (-np.arange(0, turned, 2) / turned), 1.0
    if kind != "default":
        frequencies, factor = scalings[kind](frequencies, rope, config)
    for name in rope.unknown(f"type|finetuned|{ORIGINAL}"):
        if rope.content[name] is not None:
            rope.refuse(name, f"none for the rope_type {kind}")
    return base if kind == "default" and share == 1 else Rotary(frequencies, factor)


def _table(config: Settings, layer_type: str) -> Settings:
    """Return the settings of the rotary positions."""

    def table(settings: Settings, name: str) -> dict[str, Any]:
        if not isinstance(found := settings.get(name, {}), dict):
            settings.refuse(name, "a table of settings")
        return found

    scaling, parameters = table(config, "rope_scaling"), table(config, "rope_parameters")
    if layer_type:
        if parameters.keys() - {FULL, SLIDING}:
            config.refuse("rope_parameters", "a table for full_attention, and one for sliding_attention")
        parameters = table(Settings(parameters, f"{config.where}: rope_parameters"), layer_type)
        scaling = parameters | scaling if scaling and layer_type == FULL else {}
    return Settings(scaling or parameters, f"{config.where}: {'rope_scaling' if scaling else 'rope_parameters'}")


def _original(rope: Settings, config: Settings) -> int:
    """Return the length of the texts on which the model was trained before it was scaled."""
    return config.size(ORIGINAL, config.taken.get(ORIGINAL) or rope.size(ORIGINAL, config.taken[POSITIONS]))


def _linear(frequencies: np.ndarray, rope: Settings, config: Settings) -> Scaled:
    return frequencies / rope.number("factor", None), 1.0


def _llama3(frequencies: np.ndarray, rope: Settings, config: Settings) -> Scaled:
    few, many = rope.number("low_freq_factor", None), rope.number("high_freq_factor", None)
    if many < few:
        rope.refuse("high_freq_factor", "at least the low_freq_factor")
    turns = frequencies * _original(rope, config) / math.tau
    slowed = np.clip((many - turns) / max(many - few, 1e-9), 0, 1)
    return _blend(frequencies, slowed, rope.number("factor", None)), 1.0


def _yarn(frequencies: np.ndarray, rope: Settings, config: Settings) -> Scaled:
    original, pairs, base = _original(rope, config), len(frequencies), rope.taken["rope_theta"]
    if base <= 1:
        rope.refuse("rope_theta", "a number above 1")
    factor = rope.number("factor", config.taken[POSITIONS] / original)
    # The ramp goes from the pair that turns `beta_fast` times in the original context to that of `beta_slow`.
    turns = rope.number("beta_fast", 32), rope.number("beta_slow", 1)
    first, last = (pairs * math.log(original / (math.tau * one), base) for one in turns)
    if rope.flag("truncate", True):
        first, last = math.floor(first), math.ceil(last)
    first, last = max(first, 0), min(last, 2 * pairs - 1)
    slowed = np.clip((np.arange(pairs) - first) / (last - first or 1e-3), 0, 1)
    rise = 0.1 * math.log(max(factor, 1))
    growth = 1 + rise
    if all([rope.get("mscale"), rope.get("mscale_all_dim")]):
        growth = (1 + rise * rope.number("mscale", None)) / (1 + rise * rope.number("mscale_all_dim", None))
    return _blend(frequencies, slowed, factor), rope.number("attention_factor", growth)


def _longrope(frequencies: np.ndarray, rope: Settings, config: Settings) -> Scaled:
    """Return the frequencies for short texts, and limit the model to those: longer ones have others."""
    original, divisors = _original(rope, config), rope.get("short_factor")
    right = isinstance(divisors, list) and all(type(one) in (int, float) and 1e-30 < one < 1e30 for one in divisors)
    if not right or len(divisors) != len(frequencies):
        rope.refuse("short_factor", f"a list of {len(frequencies)} numbers above 0")
    rope.get("long_factor")
    config.longest = original
    config.notes.append(f"texts are limited to {original:,} tokens, since LongRoPE's long_factor is not implemented")
    factor = max(1, rope.number("factor", config.taken[POSITIONS] / original))
    return frequencies / divisors, rope.number("attention_factor", math.sqrt(1 + math.log(factor, max(original, 2))))


def _blend(frequencies: np.ndarray, slowed: np.ndarray, factor: float) -> np.ndarray:
    """Return the frequencies: divided by `factor` where `slowed` is 1, and unchanged where it is 0."""
    return np.asarray(frequencies * (1 - slowed + slowed / factor))


SCALINGS = {"linear": _linear, "llama3": _llama3, "yarn": _yarn}
