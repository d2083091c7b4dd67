"""Tokens a second of generation beside transformers, on one core and in turns.

    python benchmarks/generation.py

SmolLM2-135M-Instruct learns some chats with LoRA. Ours has its frozen weights in bfloat16, with the adapters beside
them. transformers gets the export, in which they are merged, in float32; bfloat16 is slower on processors without
instructions for it. Both take the likeliest token after prompts of 32 tokens, and must take the same ones. A turn is 8
steps, and the medians count. The first step, which reads the prompts, is timed apart.

It needs the extra `[test-torch]`.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from time import perf_counter
from typing import Any

import cyclopts
import numpy as np
import torch
import transformers

from mpitrain.device import find
from mpitrain.engines.cores import limit_threads
from mpitrain.engines.solo import SoloWorld
from mpitrain.inference.generation import LanguageModel
from mpitrain.inference.trained import saved_network
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.flags import Whole

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT, STEPS = 32, 8


def train(folder: Path) -> None:
    """Write a run with LoRA, and its export."""
    pairs = ({"prompt": f"What is {n} + {n}?", "completion": f"It is {2 * n}."} for n in range(40))
    (folder / "sums.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    for line in (
        f"--model {MODEL} --data sums.jsonl --lora 8 --batch 2 --steps 3 --progress none --folder run",
        "checkpoint export run -o export",
    ):
        subprocess.run([sys.executable, "-m", "mpitrain", *line.split()], cwd=folder, check=True, capture_output=True)


def ours(model: LanguageModel, prompts: np.ndarray) -> Iterator[list[int]]:
    """Yield the next token of each prompt, step by step."""
    texts = [model.sampler._begin(number, ids) for number, ids in enumerate(prompts.tolist())]
    while True:
        model.sampler._step(texts)
        yield [text.drawn[-1] for text in texts]


def theirs(network: Any, prompts: np.ndarray) -> Iterator[list[int]]:
    """Do the same by transformers, without the checks that its `generate` adds to each step."""
    ids, cache = torch.from_numpy(prompts), transformers.DynamicCache(config=network.config)
    while True:
        with torch.inference_mode():
            ids = network(ids, cache=cache, use_cache=True, logits_to_keep=1).logits.argmax(-1)
        yield ids.ravel().tolist()


def measure(sides: list[Iterator[list[int]]], rounds: int) -> tuple[list[float], list[float]]:
    """Return for each side the seconds of the first step, and of a later one."""
    drawn, first = [list[Any]() for _ in sides], []
    for side, own in zip(sides, drawn, strict=True):
        begun = perf_counter()
        own.append(next(side))
        first.append(perf_counter() - begun)
    turns = [lambda side=side, own=own: own.extend(islice(side, STEPS)) for side, own in zip(sides, drawn, strict=True)]
    seconds = np.median(take_turns(SoloWorld(), turns, rounds), axis=0) / STEPS
    if drawn[0] != drawn[1]:
        raise ArithmeticError("the two sides have taken different tokens, expected the same")
    return first, seconds.tolist()


def main(*, rounds: Whole = 9, folder: Path | None = None) -> None:
    """Measure, and print a row for 1 prompt and for 16. A `folder` keeps the run for the next time."""
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    limit_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        folder = folder or Path(temporary)
        if not (folder / "export").exists():
            train(folder)
        saved = saved_network(SoloWorld(), folder / "run")
        model = LanguageModel(folder / "run", saved, find("cpu"), None, 0, None, 0)
        network = transformers.AutoModelForCausalLM.from_pretrained(folder / "export", dtype=torch.float32)
        print("| prompts | transformers: tokens a second | mpitrain | ratio | ratio for reading the prompts |")
        for count in (1, 16):
            prompts = np.random.default_rng(0).integers(1000, 30_000, (count, PROMPT))
            first, (own, other) = measure([ours(model, prompts), theirs(network, prompts)], rounds)
            print(
                f"| {count} | {count / other:.1f} | {count / own:.1f} | {other / own:.2f} | {first[1] / first[0]:.2f} |"
            )


if __name__ == "__main__":
    cyclopts.run(main)
