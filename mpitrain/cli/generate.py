"""`mpitrain generate RUN`: a trained gpt continues a text, byte by byte or token by token."""

import codecs
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter

from mpitrain.data.schema import Schema
from mpitrain.data.tokenizer import Tokenizer, definition_of
from mpitrain.errors import UsageError
from mpitrain.training.checkpoint import read_schema
from mpitrain.training.option_types import Whole
from mpitrain.training.trained import trained


def generate(
    run: Path,
    *,
    prompt: str = "The ",
    nbytes: Whole = 400,
    temperature: float = 0.8,
    top: Annotated[Whole | None, Parameter(negative="")] = None,
    seed: Whole = 0,
    tokenizer: str | None = None,
) -> int:
    """Let a trained gpt continue a text: python -m mpitrain generate runs/20261125-173837-gpt

    Parameters
    ----------
    run
        Folder of a run of --model gpt.
    prompt
        Text to continue.
    nbytes
        Bytes to add; of a run with a tokenizer, tokens.
    temperature
        1: draw each byte with the probability that the network gives it; less than 1: prefer likely bytes; 0: always
        take the most likely one.
    top
        Draw only from this many of the most likely bytes. Default: all.
    seed
        Seed of the random draws.
    tokenizer
        Tokenizer of the token files that the run was trained on, if the run does not have it.
    """
    for name, value, least in (("nbytes", nbytes, 1), ("temperature", temperature, 0), ("top", top, 1)):
        if value is not None and value < least:
            raise UsageError(f"--{name} {value}: expected {least} or more")
    text = prompt.encode()
    if not text:
        raise UsageError("--prompt: expected some text, found none")
    network = trained(run)
    if network.config.model != "gpt":
        raise UsageError(f"{run}: a run of model {network.config.model}, expected a run of gpt")
    schema, generator = read_schema(network.checkpoint), np.random.default_rng(seed)
    if schema is not None and schema.vocabulary:
        draw = partial(_ids, network.model, temperature=temperature, top=top, generator=generator, count=nbytes)
        _write_tokens(_tokenizer(run, schema, tokenizer), schema.vocabulary, prompt, draw)
        return 0
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may take several bytes

    def write(part: bytes) -> None:
        if sys.stdout.isatty():  # which the network's bytes must not steer
            sys.stdout.write(decoder.decode(part))
        else:
            sys.stdout.buffer.write(part)
        sys.stdout.flush()

    write(text)
    for byte in _ids(network.model, list(text), temperature, top, generator, nbytes):
        write(bytes([byte]))
    write(b"\n")
    return 0


def _tokenizer(run: Path, schema: Schema, name: str | None) -> Tokenizer:
    if schema.tokenizer:
        return Tokenizer(schema.tokenizer, str(run))
    if name is None:
        raise UsageError(f"{run}: a run on token files, expected --tokenizer with the one that has made them")
    return Tokenizer(definition_of(name), f"--tokenizer {name}")


def _write_tokens(
    tokenizer: Tokenizer, vocabulary: int, prompt: str, draw: Callable[[list[int]], Iterator[int]]
) -> None:
    """Print the prompt and the text of the tokens that are drawn after it, as they come."""
    ids = tokenizer.encode([prompt])[0].tolist()
    if not ids or max(ids) >= vocabulary:
        raise UsageError(
            f"--prompt {prompt!r}: expected a text of tokens that the run knows: those below {vocabulary:,}"
        )
    print(prompt, end="", flush=True)
    shown = len(tokenizer.decode(ids))
    for token in draw(list(ids)):
        ids.append(token)
        text = tokenizer.decode(ids).rstrip("\ufffd")  # a character may take several tokens
        print(text[shown:], end="", flush=True)
        shown = max(shown, len(text))
    print()


def _ids(model: Any, ids: list[int], temperature: float, top: int | None, generator: Any, count: int) -> Iterator[int]:
    """Yield `count` ids that follow `ids`. The network sees as many of the last as it has positions for."""
    from mpitrain.nn.layer import Call

    longest = model.layers["positions"].longest
    for _ in range(count):
        logits, _ = model.forward(np.array([ids[-longest:]], np.int64), Call(False, forgetting=True))
        ids.append(_drawn(logits[0, -1].astype(np.float64), temperature, top, generator))
        yield ids[-1]


def _drawn(logits: np.ndarray, temperature: float, top: int | None, generator: np.random.Generator) -> int:
    if temperature == 0:
        return int(logits.argmax())
    if top is not None and top < len(logits):
        logits = np.where(logits >= np.sort(logits)[-top], logits, -np.inf)
    chances = np.exp((logits - logits.max()) / temperature)
    return int(generator.choice(len(chances), p=chances / chances.sum()))
