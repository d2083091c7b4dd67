"""The language model of a run answers prompts. Rank r of P takes the prompts r, r + P, and so on."""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from numbers import Integral, Real
from pathlib import Path
from time import monotonic
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import release_pages
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import format_size
from mpitrain.base.scalars import native_arguments
from mpitrain.data.text.prompts import Prompting, Record, record_of
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed, different_texts, path_of_rank_0, text_of
from mpitrain.engines.devices.sharing import device_of
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.inference.frozen_network import bytes_on, check_finite
from mpitrain.inference.panel_weights import with_panels
from mpitrain.inference.trained import SavedNetwork, saved_network
from mpitrain.models import Pretrained
from mpitrain.models.decoding import Sampler
from mpitrain.models.published.reference import is_reference
from mpitrain.nn.container import Sequential, has_custom_code, with_layers
from mpitrain.nn.layer import Layer
from mpitrain.ops.cast import is_half
from mpitrain.parallel.frozen import CONSTANT_FROM
from mpitrain.parallel.pieces import unconverted
from mpitrain.training.checks.capacity import memory_for_each_rank
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.scoring.turns import Results, in_order
from mpitrain.world import World

TURN_SECONDS = 2.0
"""After so long the ranks hand in their answers. A rank then waits for the others' steps to end."""

Answered = Iterator[tuple[Record, str]]


@native_arguments
def generate(
    path: str | Path,
    prompts: Iterable[str | Sequence[Mapping[str, Any]] | Mapping[str, Any]],
    *,
    model: Layer | None = None,
    max_new_tokens: int = 400,
    temperature: float | None = None,
    top: int | None = None,
    top_p: float | None = None,
    seed: int = 0,
    best: bool = False,
    device: str = "cpu",
    world: World | None = None,
) -> list[str]:
    """Let the language model of a run answer some prompts, in batches, with the run's tokenizer and chat template.

    The settings in a pretrained model's generation_config.json apply, or are refused; see docs/guides/inference.md.

    Args:
        path: The folder of a run of gpt or of a pretrained decoder.
        prompts: Each is a text, a chat as a list of messages such as `{"role": "user", "content": "Hi"}`, or a dict as
            in a line of `--prompts`. After a training on chats or pairs a text is the user's turn.
        model: The model, built as it was for the training. Omit it for a run of the command line.
        max_new_tokens: The most tokens of an answer, or bytes if the run has no tokenizer.
        temperature: 1 draws each token with the model's probability, less prefers likely ones, 0 takes the likeliest.
            Default: the model's, or else 0.8.
        top: Draw only from this many of the most likely tokens. Default: the model's `top_k`, or else all.
        top_p: Draw only from the most likely tokens that together have this probability. Default: the model's, or 1.
        seed: The seed of the draws. An answer depends on it, on its prompt, and on the prompt's place in the list.
        best: Take the weights of the best evaluation, instead of the last ones.
        device: "cpu", or "cuda" for a GPU.
        world: Ranks that call this with the same prompts, and share them.

    Returns:
        The answer to each prompt, on every rank.

    Raises:
        UsageError: The run has no such model, or a prompt is empty or no chat.
    """
    if isinstance(prompts, str | Mapping):
        raise UsageError("generate: found one prompt, expected a list of them: write [prompt]")
    check_drawing({"max_new_tokens=": max_new_tokens, "top=": top, "seed=": seed, "temperature=": temperature})
    check_top_p("top_p=", top_p)
    ranks, answers = world or SoloWorld(), list[str]()
    own_device = device_of(ranks, device)
    run = path_of_rank_0(ranks, path)
    saved = saved_network(ranks, run, model, best)
    check_memory(ranks, saved, own_device)
    writer = agreed(ranks, lambda: LanguageModel(run, saved, own_device, None, temperature, top, seed, top_p))
    numbered = ((f"prompts[{number}]", record_of(prompt)) for number, prompt in enumerate(prompts))
    writer.answer_all(ranks, numbered, max_new_tokens, lambda found: answers.extend(text for _, text in found), "none")
    return list(json.loads(text_of(ranks, json.dumps(answers))))


def check_drawing(given: Mapping[str, Any]) -> None:
    """Raise `UsageError` unless the most tokens, the top, the seed and the temperature, by name, are in range."""
    for (name, value), least, kind in zip(given.items(), (1, 1, 0, 0), (Integral,) * 3 + (Real,), strict=True):
        if not (value is None and ("top" in name or "temperature" in name)) and not (
            isinstance(value, kind) and float(value) >= least
        ):
            raise UsageError(
                f"{name}{value}: expected {least} or more{'' if isinstance(value, kind) else ', as an int'}"
            )


def check_top_p(name: str, top_p: object) -> None:
    """Raise `UsageError` unless the option of this `name` is omitted, or a probability."""
    if top_p is not None and not (isinstance(top_p, Real) and 0 <= float(top_p) <= 1):
        raise UsageError(f"{name}{top_p}: expected 0 to 1, such as 0.9")


def check_memory(world: World, saved: SavedNetwork, device: Device) -> None:
    """Raise `UsageError` unless each rank has the memory for a copy of the weights. Collective."""
    nbytes = bytes_on(device, saved.weights.values())
    free, where = memory_for_each_rank(world, device) if nbytes >= CONSTANT_FROM else (math.inf, "")
    if nbytes > free:
        raise UsageError(
            f"too little memory: each rank needs {format_size(nbytes)} for the weights, expected at most the "
            f"{format_size(int(free))} {where}; use fewer ranks on a node, or a device with more memory",
            agreed=True,
        )


class LanguageModel:
    """The `saved` network of a `run` in this process, ready to draw tokens.

    Attributes:
        ends: The tokens before which an answer ends.
    """

    def __init__(
        self,
        run: Path,
        saved: SavedNetwork,
        device: Device,
        tokenizer: str | None,
        temperature: float | None,
        top: int | None,
        seed: int,
        top_p: float | None = None,
    ):
        model = saved.model
        published = model.published if isinstance(model, Pretrained) else None
        is_decoder = published.family.takes == "next token" if published else saved.schema.kind == "text"
        if not (is_decoder and isinstance(model, Sequential)):
            found = type(model).__name__ if saved.config is None else saved.config.model
            raise UsageError(f"{run}: a run of model {found}, expected a run of gpt, GPT-2 or Llama")
        try:
            self.prompting = Prompting(saved.schema, tokenizer)
        except UsageError as error:
            raise UsageError(f"{run}: {error}") from None
        self.ends = {*published.end_tokens, *self.prompting.ends()} if published else set()
        self.sampler = Sampler(_for_generation(saved, model, device), temperature, top, seed, self.ends, top_p)

    def answer_all(
        self,
        world: World,
        prompts: Iterable[tuple[str, Record]],
        most: int,
        consume: Callable[[Answered], object],
        progress: str,
    ) -> int:
        """Answer all `prompts` with at `most` so many tokens each, and return their number. Collective.

        All are checked first; errors begin with the text beside a prompt. On rank 0, `consume` gets an iterator over
        the prompts and their answers, in order.
        """
        remarks, own = set[str](), dict[int, tuple[Record, np.ndarray]]()

        def encode() -> int:
            number = -1
            for number, (where, record) in enumerate(prompts):
                if number % world.size == world.rank:
                    ids = self.prompting.ids(record, where, remarks.add)
                    if len(ids) > (longest := self.sampler.longest or len(ids)):
                        remarks.add(f"with more than the model's {longest:,} tokens, of which it sees the last")
                    own[number] = record, np.array(ids, np.int32)
            return number + 1

        total = agreed(world, encode)
        if (most_seen := world.allreduce(np.array([total, -total]), "max"))[0] != -most_seen[1]:
            raise UsageError("generate: the ranks have different prompts, expected the same on all", agreed=True)
        for remark in dict.fromkeys("\n".join(different_texts(world, "\n".join(sorted(remarks)))).splitlines()):
            if world.rank == 0:
                logger.warning("some prompts come %s", remark)
        in_order(world, self._turns(own, most), total, consume, "generating", progress)
        return total

    def _turns(self, own: Mapping[int, tuple[Record, np.ndarray]], most: int) -> Iterator[Results]:
        results, begun = dict[int, tuple[Record, str]](), monotonic()
        for ended in self.sampler.answers(
            ((number, ids.tolist()) for number, (_, ids) in own.items()), most, self.ends
        ):
            for number, drawn in ended.items():
                record, ids = own[number]
                results[number] = record, self.prompting.answer(ids.tolist(), drawn)
            if monotonic() - begun > TURN_SECONDS:
                yield results
                results, begun = {}, monotonic()
        yield results


def _for_generation(saved: SavedNetwork, model: Sequential, device: Device) -> Any:
    """Return the network with its weights: as panels on a CPU, unless a custom layer may want to read them.

    The panels of a run that was trained in bf16 are of that type, as its matrices were in the training.
    """
    if not device.on_host or has_custom_code(model):
        return saved.bound(device)

    in_bfloat16 = saved.checkpoint.origin.description.get("options", {}).get("precision") == "bf16"

    def read(name: str) -> np.ndarray:
        array = np.asarray(unconverted(saved.weights[name]))
        release_pages()
        if in_bfloat16 and array.ndim > 1:
            array = array.astype(PRECISIONS["bf16"].dtype, copy=False)
        return check_finite(array if array.ndim > 1 and is_half(array.dtype) else array.astype(np.float32, copy=False))

    own = {name: layer for name, layer in model.layers.items() if not is_reference(name)}
    return with_panels(with_layers(model, own), read, in_bfloat16)
