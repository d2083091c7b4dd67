"""`mpitrain generate RUN`: a trained gpt continues a text, byte by byte."""

import codecs
import sys
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter

from mpitrain.cli.options import trained
from mpitrain.errors import UsageError
from mpitrain.training.config import Whole


def generate(
    run: Path,
    *,
    prompt: str = "The ",
    nbytes: Whole = 400,
    temperature: float = 0.8,
    top: Annotated[Whole | None, Parameter(negative="")] = None,
    seed: Whole = 0,
) -> int:
    """Let a trained gpt continue a text: python -m mpitrain generate runs/20261125-173837-gpt

    Parameters
    ----------
    run
        Folder of a run of --model gpt.
    prompt
        Text to continue.
    nbytes
        Bytes to add.
    temperature
        1: draw each byte with the probability that the network gives it; less than 1: prefer likely bytes; 0: always
        take the most likely one.
    top
        Draw only from this many of the most likely bytes. Default: all.
    seed
        Seed of the random draws.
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
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may take several bytes

    def write(part: bytes) -> None:
        if sys.stdout.isatty():  # which the network's bytes must not steer
            sys.stdout.write(decoder.decode(part))
        else:
            sys.stdout.buffer.write(part)
        sys.stdout.flush()

    write(text)
    for byte in _bytes(network.model, text, temperature, top, np.random.default_rng(seed), nbytes):
        write(bytes([byte]))
    write(b"\n")
    return 0


def _bytes(model: Any, text: bytes, temperature: float, top: int | None, generator: Any, nbytes: int) -> Any:
    """One after the other; the network sees as many of the last as it has positions for."""
    from mpitrain.nn.layer import Call

    longest = model.layers["positions"].longest
    for _ in range(nbytes):
        ids = np.frombuffer(text[-longest:], np.uint8).astype(np.int64)[np.newaxis]
        logits, _ = model.forward(ids, Call(False, forgetting=True))
        byte = _drawn(logits[0, -1].astype(np.float64), temperature, top, generator)
        text += bytes([byte])
        yield byte


def _drawn(logits: np.ndarray, temperature: float, top: int | None, generator: np.random.Generator) -> int:
    if temperature == 0:
        return int(logits.argmax())
    if top is not None and top < len(logits):
        logits = np.where(logits >= np.sort(logits)[-top], logits, -np.inf)
    chances = np.exp((logits - logits.max()) / temperature)
    return int(generator.choice(len(chances), p=chances / chances.sum()))
