"""Checks and benchmarks of a machine, HTML pages, sweeps, and the emulated device."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.cli.sweep import sweep_options as sweep_options
    from mpitrain.emulated.nccl import Nccl as Nccl
    from mpitrain.emulated.ndarray import bytes_at as bytes_at
    from mpitrain.pages.film import film as film
    from mpitrain.pages.film import pipeline as pipeline
    from mpitrain.pages.film import racing_film as racing_film
    from mpitrain.pages.page import films as films

FOLDERS = ("doctor", "measure", "pages", "sweeps", "emulated")
COMMANDS = (
    "doctor",
    "bench",
    "bench_memory",
    "bench_predict",
    "bench_step",
    "calibrate",
    "tune",
    "explain",
    "report",
    "runs",
    "compare",
    "sweep",
    "gallery",
)

offer_lazily(
    __name__,
    {
        "cli.sweep": "sweep_options",
        "emulated.nccl": "Nccl",
        "emulated.ndarray": "bytes_at",
        "pages.film": "film pipeline racing_film",
        "pages.page": "films",
    },
)
