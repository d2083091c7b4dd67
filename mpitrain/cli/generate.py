"""`mpitrain generate RUN`: a trained language model continues a text, byte by byte or token by token."""

import codecs
import re
import sys
from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.data.samples.schema import Schema
from mpitrain.data.text.chats import end_ids, is_dialogue, prompt_ids
from mpitrain.data.text.tokenizer import Tokenizer, definition_of
from mpitrain.errors import UsageError
from mpitrain.models import Pretrained
from mpitrain.models import generate as draw_tokens
from mpitrain.nn import Sequential
from mpitrain.training.command.flags import DeviceName, Whole
from mpitrain.training.command.trained import trained
from mpitrain.training.store.checkpoint import read_schema


def generate(
    run: Path,
    *,
    prompt: str = "The ",
    nbytes: Annotated[Whole, Parameter(alias=("--tokens", "--max-new-tokens"))] = 400,
    temperature: float = 0.8,
    top: Annotated[Whole | None, Parameter(negative="")] = None,
    seed: Whole = 0,
    tokenizer: str | None = None,
    best: Annotated[bool, Parameter(negative="")] = False,
    device: DeviceName = "cpu",
) -> int:
    """Let a trained language model continue a text: python -m mpitrain generate runs/20261125-173837-gpt

    Parameters
    ----------
    run
        Folder of a run of gpt, GPT-2 or Llama.
    prompt
        Text to continue. After a training on chats or pairs, it is what the user says, and the model answers.
    nbytes
        Bytes to add; of a run with a tokenizer, tokens. A published model stops earlier at its end token.
    temperature
        1: draw each byte with the probability that the network gives it; less than 1: prefer likely bytes; 0: always
        take the most likely one.
    top
        Draw only from this many of the most likely bytes. Default: all.
    seed
        Seed of the random draws.
    tokenizer
        Tokenizer of the token files that the run was trained on, if the run does not have it.
    best
        Use the weights of the run's best evaluation, not its last ones.
    device
        Where to compute, in float32, whichever device has trained the run. cuda (or gpu): on a GPU.
    """
    for name, value, least in (("nbytes", nbytes, 1), ("temperature", temperature, 0), ("top", top, 1)):
        if value is not None and value < least:
            raise UsageError(f"--{name} {value}: expected {least} or more")
    text = prompt.encode()
    if not text:
        raise UsageError("--prompt: expected some text, found none")
    network = trained(run, best, device=device)
    model, schema = network.model, read_schema(network.checkpoint)
    published = model.published if isinstance(model, Pretrained) else None
    if network.config.model != "gpt" and (published is None or published.family.takes != "next token"):
        raise UsageError(f"{run}: a run of model {network.config.model}, expected a run of gpt, GPT-2 or Llama")
    assert isinstance(model, Sequential)
    ends: set[int] = set()
    if published is not None and schema is not None:
        ends = {*published.end_tokens, *(end_ids(schema) if schema.tokenizer else ())}

    def draw(ids: list[int]) -> Iterator[int]:
        tokens = draw_tokens(model, ids, temperature=temperature, top=top, seed=seed)
        return takewhile(lambda token: token not in ends, islice(tokens, nbytes))

    if schema is not None and schema.vocabulary:
        _write_tokens(_tokenizer(run, schema, tokenizer), schema, prompt, draw)
        return 0
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may take several bytes

    def write(part: bytes) -> None:
        if sys.stdout.isatty():  # which the network's bytes must not steer
            sys.stdout.write(decoder.decode(part))
        else:
            sys.stdout.buffer.write(part)
        sys.stdout.flush()

    write(text)
    for byte in draw(list(text)):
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
    tokenizer: Tokenizer, schema: Schema, prompt: str, draw: Callable[[list[int]], Iterator[int]]
) -> None:
    """Print the prompt and the text of the tokens that are drawn after it, as they come; of a chat, the answer."""
    vocabulary = schema.vocabulary
    ids = prompt_ids(schema, prompt) if schema.tokenizer else tokenizer.encode([prompt])[0].tolist()
    if not ids or max(ids) >= vocabulary:
        raise UsageError(
            f"--prompt {prompt!r}: expected a text of tokens that the run knows: those below {vocabulary:,}"
        )
    print("" if is_dialogue(schema) else prompt, end="", flush=True)
    shown = len(tokenizer.decode(ids))
    for token in draw(list(ids)):
        ids.append(token)
        text = tokenizer.decode(ids).rstrip("\ufffd")  # a character may take several tokens
        print(_harmless(text[shown:]), end="", flush=True)
        shown = max(shown, len(text))
    print()


def _harmless(text: str) -> str:
    """Return the text, on a terminal without the control characters that would steer it."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "\ufffd", text) if sys.stdout.isatty() else text
