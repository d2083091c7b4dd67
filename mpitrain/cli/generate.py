"""`mpitrain generate RUN`: a trained language model continues texts or answers them."""

import codecs
import json
import os
import re
import sys
from collections.abc import Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli.inputs import files_in
from mpitrain.cli.launched import ranks_of_command
from mpitrain.data.text.prompts import Record, read_prompts, record_of
from mpitrain.data.text.tokenizer import Tokenizer
from mpitrain.data.wording import counted
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.inference.generation import Answered, LanguageModel, check_drawing, check_memory, check_top_p
from mpitrain.inference.trained import saved_network
from mpitrain.launch.environment import stdout_terminal
from mpitrain.training.command.flags import DeviceName, Whole
from mpitrain.training.trainer.devices import on_device


def generate(
    run: Path,
    *,
    prompt: Annotated[tuple[str, ...], Parameter(negative="", show_default=False)] = (),
    prompts: Annotated[Path | None, Parameter(negative="", allow_repeating=False)] = None,
    output: Annotated[Path | None, Parameter(name=["--output", "-o"], negative="")] = None,
    nbytes: Annotated[Whole, Parameter(alias=("--tokens", "--max-new-tokens"))] = 400,
    temperature: Annotated[float | None, Parameter(negative="")] = None,
    top: Annotated[Whole | None, Parameter(negative="", alias="--top-k")] = None,
    top_p: Annotated[float | None, Parameter(negative="")] = None,
    seed: Whole = 0,
    tokenizer: str | None = None,
    encoding: str | None = None,
    best: Annotated[bool, Parameter(negative="")] = False,
    device: DeviceName = "cpu",
) -> int:
    """Let a trained language model continue texts, on all ranks: mpitrain generate RUN --prompts questions.txt

    The text for one --prompt is printed as it comes. For several, each gets a line of JSON with the key `answer`, in
    their order. They run in batches, and the ranks share them.

    Parameters
    ----------
    run
        Folder of a run of gpt, GPT-2 or Llama.
    prompt
        Text to continue; give it again for more. After a training on chats or pairs, it is what the user says, and the
        model answers. Default: "The ".
    prompts
        File with a prompt in each line: text, or JSON with the key prompt or messages. Other keys are copied.
    output
        Write the lines of JSON to this file.
    nbytes
        Bytes to add; of a run with a tokenizer, tokens. A pretrained model stops earlier at its end token.
    temperature
        1: draw each byte with the probability that the model gives it; less than 1: prefer likely bytes; 0: always
        take the most likely one. Default: that of a pretrained model's generation_config.json, or else 0.8.
    top
        Draw only from this many of the most likely bytes. Default: the top_k of that file, or else all.
    top_p
        Draw only from the most likely bytes that together have this probability. Default: the top_p of that file, or 1.
    seed
        Seed of the random draws.
    tokenizer
        Tokenizer of the token files that the run was trained on, if the run does not have it.
    encoding
        Encoding of --prompts if it is not UTF-8, such as cp1251.
    best
        Use the weights of the run's best evaluation, not its last ones.
    device
        Where to compute, whichever device has trained the run. cuda (or gpu): the GPUs of the nodes.
    """
    check_drawing({"--nbytes ": nbytes, "--top ": top, "--seed ": seed, "--temperature ": temperature})
    check_top_p("--top-p ", top_p)
    if not all(prompt):
        raise UsageError("--prompt: expected some text, found none")
    if prompt and prompts is not None:
        raise UsageError("--prompt: expected none with --prompts; add it to that file")
    texts, notes = prompt or ("The ",), list[str]()
    with ranks_of_command() as hosts, on_device(hosts, device) as (world, own_device):
        if output is not None:
            from_rank_0(world, lambda: _check_output(output, prompts, tokenizer))
        if prompts is not None:
            agreed(world, lambda: next(read_prompts(prompts, encoding, notes)))
        saved = saved_network(world, run, best=best)
        check_memory(world, saved, own_device)
        model = agreed(world, lambda: LanguageModel(run, saved, own_device, tokenizer, temperature, top, seed, top_p))
        if prompts is None and output is None and len(texts) == 1:
            ids = agreed(world, lambda: model.prompting.ids(record_of(texts[0]), f"--prompt {texts[0]!r}"))
            if world.rank == 0:
                _stream(model, texts[0], ids, nbytes)
            return 0

        def consume(answered: Answered) -> None:
            for note in notes:
                print(note, file=sys.stderr)
            lines = (_line(record, answer) for record, answer in answered)
            if output is not None:
                write_asked("--output", output, (f"{line}\n".encode() for line in lines))
            for line in lines:
                print(line, flush=True)

        typed = ((f"--prompt {text!r}", record_of(text)) for text in texts)
        progress = "none" if output is None and stdout_terminal(os.environ) else "auto"
        given = read_prompts(prompts, encoding, notes) if prompts else typed
        count = model.answer_all(world, given, nbytes, consume, progress)
        if output is not None and world.rank == 0:
            print(f"{output}: {counted(count, 'answer')}")
    return 0


def _check_output(output: Path, prompts: Path | None, tokenizer: str | None) -> None:
    check_outputs({"--output": output}, [prompts, *files_in(tokenizer)])
    if output.suffix.lower() in (".nc", ".onnx", ".npy", ".csv", ".tsv", ".xlsx", ".parquet"):
        raise UsageError(f"--output {output}: expected a name for JSON Lines, such as {output.stem}.jsonl")


def _line(record: Record, answer: str) -> str:
    """Return a record with its answer as JSON. An answer that it had gets a _ behind its key."""
    kept = "answer"
    while kept in record:
        kept += "_"
    line = {kept if key == "answer" else key: value for key, value in record.items()} | {"answer": answer}
    # What could steer a terminal, or end a line for some readers, is escaped.
    unsafe = "[\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
    return re.sub(unsafe, lambda found: f"\\u{ord(found[0]):04x}", json.dumps(line, ensure_ascii=False))


def _stream(model: LanguageModel, prompt: str, ids: list[int], most: int) -> None:
    """Print the prompt and the text of the tokens that are drawn after it, as they come; of a chat, the answer."""
    tokens = takewhile(lambda token: token not in model.ends, islice(model.sampler.tokens(ids), most))
    if not isinstance(model.prompting.tokenizer, Tokenizer):
        _stream_bytes(bytes(ids), tokens)
        return
    print("" if model.prompting.schema.dialogue else prompt, end="", flush=True)
    drawn, shown = list[int](), 0
    for token in tokens:
        drawn.append(token)
        text = model.prompting.answer(ids, drawn).rstrip("\ufffd")  # a character may take several tokens
        print(_harmless(text[shown:]), end="", flush=True)
        shown = max(shown, len(text))
    print()


def _stream_bytes(prompt: bytes, drawn: Iterator[int]) -> None:
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may take several bytes

    def write(part: bytes) -> None:
        if sys.stdout.isatty():  # which the network's bytes must not steer
            sys.stdout.write(decoder.decode(part))
        else:
            sys.stdout.buffer.write(part)
        sys.stdout.flush()

    write(prompt)
    for byte in drawn:
        write(bytes([byte]))
    write(b"\n")


def _harmless(text: str) -> str:
    """Return the text, on a terminal without the control characters that would steer it."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "\ufffd", text) if sys.stdout.isatty() else text
