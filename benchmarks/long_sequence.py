"""The memory of a rank for one long sequence, by the number of sequence ranks: python benchmarks/long_sequence.py

gpt nano takes one step on one sequence, evaluates and saves. Memory is sampled as in pretrained_memory.py. The same run
on a short sequence gives what does not depend on the length. Then one rank and four try to train under one limit.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from pretrained_memory import MIB, peak_of, watched


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sequence", type=int, default=16384)
    parser.add_argument("--limit", type=int, default=512, help="MiB for each process in the last part (ulimit -d)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        text = Path(folder, "squares.txt")

        def training(ranks: int, length: int) -> list[object]:
            text.write_text("".join(f"{n} times {n} is {n * n}\n" for n in range(length))[: 12 * length])
            run = ["--global-batch", 1, "--steps", 1, "--run-dir", folder, "--mesh", f"sequence={ranks}"]
            return ["run", "-n", ranks, "--model", "gpt", "--data", text, "--sequence", length, *run]

        for ranks in (1, 2, 4):
            long, short = (peak_of(*training(ranks, length)) // MIB for length in (options.sequence, 64))
            print(f"sequence={ranks}: peak {long} MiB, {long - short} MiB more than for 64 positions", flush=True)
        one, four = (watched(*training(ranks, options.sequence), limit=options.limit * MIB) for ranks in (1, 4))
        for ranks, ended in ((1, one), (4, four)):
            outcome = ended.output.strip().splitlines()[-1] if ended.code else f"trains, peak {ended.peak // MIB} MiB"
            print(f"sequence={ranks} under {options.limit} MiB: {outcome}")
    return 0 if one.code and not four.code and four.peak <= options.limit * MIB else 1


if __name__ == "__main__":
    sys.exit(main())
