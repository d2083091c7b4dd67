"""`world.allreduce` beside gloo's, in one job and in turns, measured as `mpitrain bench` measures the MPI library's.

python benchmarks/hosts/hosts.py --rate none --mtu 9000 -- benchmarks/versus_gloo.py --nbytes 8,1M
"""

from functools import partial
from pathlib import Path

import cyclopts
import numpy as np
import torch
from gloo_group import join

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.cli.arguments import nbytes_of
from mpitrain.tools.measure.alternating import calls_in_a_row, take_turns, uncounted


def main(*, nbytes: str = "8,1K,64K,1M,16M", rounds: int = 9, json: Path | None = None) -> None:
    """Measure, and print a line for each size.

    Parameters
    ----------
    nbytes
        Sizes of the array of float32.
    """
    torch.set_num_threads(1)
    with mpitrain.init() as world:
        join(world)
        records = []
        for size in map(nbytes_of, nbytes.split(",")):
            ours, theirs, calls = np.zeros(size // 4, np.float32), torch.zeros(size // 4), calls_in_a_row(size)
            ways = partial(world.allreduce, ours), partial(torch.distributed.all_reduce, theirs)
            seconds = take_turns(world, ways, rounds, calls, uncounted(calls), written=[[ours], [theirs.numpy()]])
            own, gloo = 1e6 * np.median(seconds, axis=0)
            records.append({"nbytes": size, "median_us": own, "library_median_us": gloo, "ratio": gloo / own})
            if world.rank == 0:
                print(f"{size:>12,} bytes: ours {own:,.1f} us, gloo {gloo:,.1f} us, ratio {gloo / own:.2f}", flush=True)
        torch.distributed.destroy_process_group()
        if world.rank == 0 and json is not None:
            write_json(json, {"records": records})


if __name__ == "__main__":
    cyclopts.run(main)
