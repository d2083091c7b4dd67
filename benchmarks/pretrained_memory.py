"""The memory of a rank that fine-tunes a published model: python benchmarks/pretrained_memory.py

For each number of ranks and each --shard, the command line loads the model, takes steps, evaluates, keeps the best
weights and saves; a second command resumes, and a third exports. Then one rank and four try to train under one limit.

A process's memory is sampled every 5 ms. It is its private pages (RssAnon), plus the pages of the shared memory that it
has allocated itself (the blocks of its memfd files). So a shared page counts once, for its owner, whoever else maps it.
Mapped files and the MPI library's own segments do not count. A peak is that of the process with the most.

A peak is compared with an estimate, which leaves out scratch and buffers. It is the sum of
- ZeRO's formula for n parameters on p ranks, with AdamW in float32: 16 n bytes, 8 n + 8 n / p for --shard optimiser,
  4 n + 12 n / p for gradients, 16 n / p for parameters;
- the layers that are gathered at one time, and their gradients: two neighbouring blocks, and the tied table;
- activations: what the forward of a rank's batch keeps for the backward, and its logits;
- the interpreter: the peak of a run of a tiny network on as many ranks.

With --lora it measures whole jobs instead: the peak of the sum of the ranks' PSS, in which a page that n processes map
counts 1 / n for each. Of that, "frozen" is the largest block of shared memory. "stored" is the run's folder. To see
what a node holds with --shard parameters, pretend nodes of two ranks with MPITRAIN_RANKS_PER_NODE=2.
--at-size does that for Qwen3-0.6B's settings with random bfloat16 weights and SmolLM2's tokenizer: --lora 8 and
recomputation on 2 ranks, with 512 tokens each. It writes 2.4 GB of temporary files.

--largest trains all 596 million parameters of that model under --limit, of which it needs about 4,000 MiB: one rank is
refused, four take three steps and a fourth on another mesh, and the result is exported. A checkpoint has 7 GB.
"""

import argparse
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from mpitrain.models import pretrained, save_pretrained
from mpitrain.nn.cost import counting
from mpitrain.nn.layer import Call
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.buckets import cut_buckets, rooms, staying

MIB = 1 << 20
PROMISE = 1.25

QWEN3 = {
    "model_type": "qwen3", "architectures": ["Qwen3ForCausalLM"], "vocab_size": 151936, "hidden_size": 1024,
    "intermediate_size": 3072, "num_hidden_layers": 28, "num_attention_heads": 16, "num_key_value_heads": 8,
    "head_dim": 128, "rope_theta": 1e6, "max_position_embeddings": 40960, "tie_word_embeddings": True,
}  # fmt: skip

SHARDS = {"none": (16, 0, 0), "optimiser": (8, 8, 0), "gradients": (4, 12, 1), "parameters": (0, 16, 2)}
"""Bytes for each parameter that every rank has, bytes that are divided among the ranks, and gathered vectors."""


class Ended(NamedTuple):
    """A command's exit code, its output, and its peak in bytes."""

    code: int
    output: str
    peak: int


def family(process: int) -> Iterator[int]:
    """Yield a process and all that it has started."""
    yield process
    with suppress(OSError):
        for task in Path(f"/proc/{process}/task").iterdir():
            for child in (task / "children").read_text().split():
                yield from family(int(child))


def shared_files(process: int) -> list[Path]:
    """Return the files of the shared memory that a process has allocated itself."""
    found: dict[int, list[Path]] = {}
    with suppress(OSError):
        for link in Path(f"/proc/{process}/fd").iterdir():
            with suppress(OSError):  # a mapping keeps a descriptor, too, but the owner alone has two
                if "memfd:mpitrain" in os.readlink(link):
                    found.setdefault(link.stat().st_ino, []).append(link)
    return [links[0] for links in found.values() if len(links) > 1]


def held(process: int, files: Sequence[Path]) -> int:
    """Return the bytes of a process's private memory and of its `files` of shared memory; 0 if it has ended."""
    try:
        private = int(Path(f"/proc/{process}/status").read_text().partition("RssAnon:")[2].split()[0]) << 10
        return private + sum(512 * file.stat().st_blocks for file in files)
    except (OSError, IndexError):
        return 0


def watched(*arguments: object, limit: int | None = None) -> Ended:
    """Run mpitrain with these arguments, and sample its memory. `limit`: bytes of private memory for each process."""

    def limited() -> None:
        if limit is not None:
            resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))

    command, peak = [sys.executable, "-m", "mpitrain", *map(str, arguments)], 0
    with tempfile.TemporaryFile("w+") as output:
        started = subprocess.Popen(command, stdout=output, stderr=output, preexec_fn=limited)
        while started.poll() is None:
            processes = {process: shared_files(process) for process in family(started.pid)}
            for _ in range(20):
                peak = max(peak, *(held(process, files) for process, files in processes.items()))
                time.sleep(0.005)
        output.seek(0)
        return Ended(started.returncode, output.read(), peak)


def peak_of(*arguments: object) -> int:
    """Return the peak of a command that must succeed."""
    ended = watched(*arguments)
    if ended.code:
        sys.exit(f"mpitrain {' '.join(map(str, arguments))}:\n{ended.output}")
    return ended.peak


def sizes(name: str, batch: int, sequence: int) -> tuple[int, int, int]:
    """Return a model's parameters, the bytes of the layers that are gathered at one time, and those of activations."""
    model = pretrained(name)
    layout = Layout.of(model)
    buckets = cut_buckets(layout.blocks, MIB, 4)
    gathered = 4 * sum(rooms(buckets, staying(layout, buckets))[1].values())
    zeros = np.zeros(layout.count, np.float32)
    layout.bind(model, zeros, zeros)
    with counting(model, zeros) as forwards:
        logits, _ = model.forward(np.zeros((batch, sequence), np.int64), Call(True, samples=np.arange(batch)))
    return layout.count, gathered, forwards[0].total + logits.nbytes


def write_text(path: Path, words: int) -> None:
    """Write a text of random words."""
    known = "the a rank sends its part of every layer to next one and waits for sum"
    path.write_text(" ".join(np.random.default_rng(0).choice(known.split(), words)))


def table(options: argparse.Namespace, training: Sequence[object], folder: Path) -> bool:
    """Print a row for each number of ranks and each --shard. Return True if all keep the promise."""
    count, gathered, activations = sizes(options.model, options.batch, options.sequence)
    print(f"{options.model}: {count:,} parameters, {options.batch} x {options.sequence} tokens a rank; MiB\n")
    estimated = "formula | gathered | activations | interpreter | estimate"
    print(f"| ranks | --shard | {estimated} | train | resume | export | ratio |")
    print("| --- " * 11 + "|")
    run, exported, kept = folder / "run", folder / "exported", True
    for ranks in options.ranks:
        launch = ["run", "-n", ranks]
        interpreter = peak_of(*launch, "--data", folder / "tiny.csv", "--target", "y", "--hidden", 8, "--folder", run)
        for shard in options.shard:
            shutil.rmtree(run)
            shutil.rmtree(exported, ignore_errors=True)
            whole, divided, vectors = SHARDS[shard]
            parts = [count * (whole + divided / ranks), vectors * gathered, activations, interpreter]
            peaks = [
                peak_of(*launch, *training, "--shard", shard, "--steps", 2, "--folder", run),
                peak_of(*launch, "--resume", run, "--steps", 4),
                peak_of("checkpoint", "export", run, "--layout", "transformers", "-o", exported),
            ]
            cells = " | ".join(f"{nbytes / MIB:,.0f}" for nbytes in (*parts, sum(parts), *peaks))
            print(f"| {ranks} | {shard} | {cells} | {max(peaks) / sum(parts):.2f} |", flush=True)
            kept &= max(peaks) <= PROMISE * sum(parts)
        shutil.rmtree(run)
    return kept


def under_a_limit(limit: int, training: Sequence[object], folder: Path) -> bool:
    """Train on one rank and on four. Return True if one is refused, and each of four stays below the `limit`.

    The system does not count shared memory for this limit, so the peak is compared with it, too.
    """
    print(f"\nWith a limit of {limit // MIB:,} MiB for each process (ulimit -d):")
    ends = []
    for ranks, shard in (1, "none"), (4, "parameters"):
        run = ["--shard", shard, "--steps", 2, "--folder", folder / f"limited{ranks}"]
        ends.append(ended := watched("run", "-n", ranks, *training, *run, limit=limit))
        print(f"-n {ranks} --shard {shard}: exit code {ended.code}, peak {ended.peak / MIB:,.0f} MiB\n{ended.output}")
    return ends[0].code == 2 and ends[1].code == 0 and ends[1].peak <= limit


def at_the_largest(limit: int, training: Sequence[object], folder: Path) -> bool:
    """Run the commands of --largest. Return True if the first is refused, and the others stay below the `limit`."""
    run, new = folder / "run", (*training, "--optimiser", "adamw", "--steps", 3, "--keep", 1)
    commands = {
        "one rank": ("run", "-n", 1, *new, "--folder", folder / "refused"),
        "shard=4": ("run", "-n", 4, *new, "--mesh", "shard=4", "--folder", run),
        "shard=2,tensor=2": ("run", "-n", 4, "--resume", run, "--mesh", "shard=2,tensor=2", "--steps", 4),
        "export": ("checkpoint", "export", run, "--layout", "transformers", "-o", folder / "exported"),
    }
    ends = []
    for name, command in commands.items():
        ends.append(ended := watched(*command, limit=limit))
        print(f"{name}: exit code {ended.code}, peak {ended.peak / MIB:,.0f} MiB\n{ended.output}", flush=True)
    return [one.code for one in ends] == [2, 0, 0, 0] and max(one.peak for one in ends) <= limit


def proportional(processes: Sequence[int]) -> Counter[str]:
    """Return the sum of the processes' PSS in bytes: of each file of shared memory by its inode, and of the rest."""
    sums = Counter[str]()
    for process in processes:
        with suppress(OSError):
            for line in Path(f"/proc/{process}/smaps").read_text().splitlines():
                if not line.partition(" ")[0].endswith(":"):
                    key = line.split()[4] if "memfd:mpitrain" in line else ""
                elif line.startswith("Pss:"):
                    sums[key] += int(line.split()[1]) << 10
    return sums


def with_adapters(options: argparse.Namespace, training: Sequence[object], folder: Path) -> None:
    """Print a row for each number of ranks: a run with --lora of two steps, and one more step after a resume."""
    print("| ranks | job | resumed | frozen | stored | of that, frozen/ |\n" + "| --- " * 6 + "|")
    for ranks in options.ranks:
        run, peaks, blocks = folder / f"lora{ranks}", [], []
        first = (*training, "--lora", options.lora, "--shard", options.shard[0], "--steps", 2, "--folder", run)
        for more in first, ("--resume", run, "--steps", 3):
            command = [sys.executable, "-m", "mpitrain", "run", "-n", str(ranks), *map(str, more)]
            started, peak = subprocess.Popen(command, stdout=subprocess.DEVNULL), 0
            while started.poll() is None:
                sums = proportional(list(family(started.pid))[1:])
                peak = max(peak, sums.total())
                blocks.append(max((sums[key] for key in sums if key), default=0))
                time.sleep(0.25)
            if started.returncode:
                sys.exit(f"{' '.join(command)}: exit code {started.returncode}")
            peaks.append(peak)
        frozen = statistics.median(nbytes for nbytes in blocks if nbytes >= max(blocks) / 2)  # once it is filled
        stored = [
            sum(file.stat().st_size for file in top.rglob("*") if file.is_file()) for top in (run, run / "frozen")
        ]
        print(f"| {ranks} | {' | '.join(f'{nbytes / 1e6:,.0f} MB' for nbytes in (*peaks, frozen, *stored))} |")


def write_qwen3(folder: Path) -> Path:
    """Write the model of --at-size into a new folder within this one, and return that."""
    (plan := folder / "plan").mkdir()
    (plan / "config.json").write_text(json.dumps(QWEN3))
    model = pretrained(plan, from_scratch=True, tokenizer="HuggingFaceTB/SmolLM2-135M-Instruct")
    save_pretrained(model, folder / "qwen3", dtype="bfloat16")
    return folder / "qwen3"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a language model")
    parser.add_argument("--ranks", type=int, nargs="*", default=[1, 2, 4])
    parser.add_argument("--shard", nargs="+", choices=SHARDS, default=list(SHARDS))
    parser.add_argument("--batch", type=int, default=1, help="samples of a rank in one step")
    parser.add_argument("--sequence", type=int, default=128)
    parser.add_argument("--limit", type=int, default=1024, help="MiB for each process in the last part; 0 skips it")
    parser.add_argument("--lora", type=int, help="measure runs with adapters of this rank")
    parser.add_argument("--at-size", action="store_true", help="measure LoRA on a random Qwen3-0.6B")
    parser.add_argument("--largest", action="store_true", help="train all of a random Qwen3-0.6B under --limit")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if options.at_size:
            vars(options).update(model=write_qwen3(folder), lora=8, ranks=[2], batch=1, sequence=512)
        if options.largest:
            vars(options).update(model=write_qwen3(folder), sequence=32)
        write_text(folder / "words.txt", (20 if options.at_size else 50) * options.batch * options.sequence)
        (folder / "tiny.csv").write_text("x,y\n" + "".join(f"{x / 7},{'ab'[x % 2]}\n" for x in range(100)))
        training = ["--model", options.model, "--data", folder / "words.txt", "--progress", "none"]
        training += ["--batch", options.batch, "--sequence", options.sequence, *["--recompute"] * options.at_size]
        if options.largest:
            return int(not at_the_largest(options.limit * MIB, training, folder))
        if options.lora:
            with_adapters(options, training, folder)
            return 0
        kept = not options.ranks or table(options, training, folder)
        kept &= not options.limit or under_a_limit(options.limit * MIB, training, folder)
    return int(not kept)


if __name__ == "__main__":
    sys.exit(main())
