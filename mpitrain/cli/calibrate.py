"""`mpitrain run -n 2 calibrate`: what messages, waits and bytes cost here, for `price` and `bench --predict`."""

from pathlib import Path

import numpy as np

from mpitrain.base.files import read, write_asked
from mpitrain.base.files.output_checks import check_outputs, check_second_file
from mpitrain.base.messages.sizes import KIB, MIB, format_size
from mpitrain.cli.arguments import Sizes, check_at_least, sizes_of
from mpitrain.cli.bench import check_room, room
from mpitrain.cli.inputs import tuning_file
from mpitrain.engines.agreement import agreed
from mpitrain.engines.shared.tables import TILE
from mpitrain.errors import UsageError
from mpitrain.tools.measure.alternating import machine_of, method_of
from mpitrain.tools.measure.calibration import MEASURED, flat_network, measure, network_text
from mpitrain.tools.measure.costs.file import Calibration, as_text, read_calibrations, with_another
from mpitrain.tools.measure.costs.model import CostModel, Sample, fit
from mpitrain.tools.measure.costs.terms import COUNTED
from mpitrain.training.command.flags import Whole
from mpitrain.world import World

MEASURED_SIZES = ("768", "3K", "12K", "48K", "192K", "768K", "3M", "6M", "12M", "24M", "48M", "96M")
"""No powers of two: so `bench --predict` is tried on sizes that the fit has not seen."""


def calibrate(*, nbytes: Sizes = MEASURED_SIZES, out: Path = Path("calibration.json"), rounds: Whole = 15) -> None:
    """Measure what messages, waits and bytes cost on these ranks.

    Ten algorithms are measured on each engine. The .json file gets a model of their costs, for `bench --predict FILE`;
    it can hold several numbers of ranks. Beside it, a .toml file gets the flat interconnect that fits best: alpha, beta
    and gamma. `price`, `scale` and virtual ranks take it as --network FILE, `report` as --predict FILE.

    Parameters
    ----------
    nbytes
        Sizes of the whole buffer, such as 64K,1M or 64K 1M.
    out
        File to write to. If it ends in .toml, only the flat interconnect is measured.
    rounds
        Samples of each algorithm.
    """
    sizes, only_flat = sizes_of(nbytes), out.suffix == ".toml"
    check_at_least("--rounds", rounds)
    from mpitrain.engines.init import init

    with init() as world:
        if nbytes == MEASURED_SIZES:
            most = world.allreduce(np.array([room(world)]), "min")[0]
            sizes = [size for size in sizes if size <= most]
        earlier = agreed(world, lambda: _check(world, out, sizes))
        samples, barrier = measure(world, ("mpi",) if only_flat else world.engines, sizes, rounds)

        def write() -> None:
            network = out.with_suffix(".toml")
            text = network_text(flat_network(samples["mpi"]), str(world.tuning.place))
            write_asked("--out", network, text)
            if not only_flat:
                calibration = _calibration(world, samples, barrier, sizes, rounds)
                write_asked("--out", out, as_text(with_another(earlier, calibration)))
                print(f"{table(calibration)}\n\n{out}: use it with mpitrain bench --predict {out}")
            else:
                print(text)
            print(f"{network}: use it with mpitrain price --network {network}")

        agreed(world, lambda: write() if world.rank == 0 else None)


def _check(world: World, out: Path, sizes: list[int]) -> tuple[Calibration, ...]:
    """Return the calibrations that the file holds already. `UsageError` where measuring would be in vain."""
    if world.size == 1:
        raise UsageError("calibrate: one rank alone sends nothing; start more, with mpitrain run -n 2")
    check_room(world, max(sizes))
    if world.rank != 0:
        return ()
    for path in (out, out.with_suffix(".toml")):
        check_outputs({"--out": path}, [tuning_file()])
    if out.suffix != ".toml":
        check_second_file(f"--out {out}", out.with_suffix(".toml"), rb"# [\d,]+ ranks on ")
    if out.suffix == ".toml" or not out.is_file() or b"\ntopology = " in read(out, "a calibration"):
        return ()  # 0.2.0 wrote the flat network under any name
    return read_calibrations(out, "--out")


def _calibration(
    world: World, samples: dict[str, list[Sample]], barrier: float, sizes: list[int], rounds: int
) -> Calibration:
    about = method_of(rounds) | {
        "nbytes": sizes,
        "algorithms": [f"{collective} {name}" for collective, names in MEASURED.items() for name in names],
    }
    models = {engine: fit(engine, found, TILE) for engine, found in samples.items()}
    return Calibration(world.tuning.place, barrier, models, flat_network(samples["mpi"]), machine_of(world), about)


# What it prints: costs in the words of the textbooks, and how well they fit.

SIZES = (16 * KIB, 256 * KIB, MIB, 4 * MIB, 16 * MIB, 64 * MIB)
"""Bytes that each rank touches; all ranks together that many times as much."""

RATES: dict[str, dict[str, dict[str, int]]] = {
    "shared": {
        "copy": {"copy": 1, "read_own": 1, "write": 1},
        "copy what another wrote": {"copy": 1, "read_other": 1, "write": 1},
        "sum (gamma)": {"combine": 1, "read_own": 2, "write": 1},
    },
    "mpi": {
        "receive (beta)": {"pull": 1, "read_own": 1, "write": 1},
        "receive what another wrote": {"pull": 1, "read_other": 1, "write": 1},
        "sum (gamma)": {"combine": 1, "read_own": 2, "write": 1},
    },
}
"""By engine: what is done with a byte, and the terms of its cost."""

ALPHA: dict[str, dict[str, int]] = {
    "shared": {"group": 1, "wait": 1, "post": 1, "signal": 1},
    "mpi": {"stage": 1, "send": 1, "receive": 1, "signal": 1},
}
LONG = {"stage": 1, "send_long": 1, "receive_long": 1, "signal": 1}


def table(calibration: Calibration) -> str:
    """Return the costs of all engines, and the flat network, as text."""
    flat = calibration.flat
    lines = [f"{calibration.place}; a barrier takes {calibration.barrier * 1e6:.2f} us"]
    for model in calibration.models.values():
        lines += ["", *_engine(calibration, model)]
    lines += [
        "",
        f"flat network: --alpha {flat.alpha:.3g} --beta {flat.beta:.3g} --gamma {flat.gamma:.3g}, for mpitrain price",
    ]
    return "\n".join(lines)


def _engine(calibration: Calibration, model: CostModel) -> list[str]:
    ranks, engine = calibration.place.ranks_per_node, model.engine
    alpha = sum(times * model.counted[term] for term, times in ALPHA[engine].items())
    if engine == "mpi":
        long = sum(times * model.counted[term] for term, times in LONG.items())
        told = f"alpha: {alpha * 1e6:.2f} us a message, {long * 1e6:.2f} us from {format_size(model.eager)} on"
    else:
        told = f"alpha: {alpha * 1e6:.2f} us for another rank to be waited for"
    costs = ", ".join(f"{term} {model.counted[term] * 1e6:.2f}" for term in COUNTED[engine] if term != "short_bytes")
    return [
        f"engine {engine}: {told}",
        f"  us: {costs}",
        f"  {'GB/s, of bytes that a rank touches':<36}" + "".join(f"{format_size(size):>9}" for size in SIZES),
        *(
            f"  {name:<36}" + "".join(f"{_rate(model, terms, size, ranks):>9}" for size in SIZES)
            for name, terms in RATES[engine].items()
        ),
        f"  fitted to {model.samples} runs; absolute error: {model.errors}",
    ]


def _rate(model: CostModel, terms: dict[str, int], own: float, ranks: int) -> str:
    per_byte = sum(times * model.per_byte(term, own, ranks * own) for term, times in terms.items())
    return f"{1e-9 / per_byte:.1f}" if per_byte else "-"
