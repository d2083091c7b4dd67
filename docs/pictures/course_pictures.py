"""The pictures of the lessons, the lecture and the README, for slides: python docs/pictures/course_pictures.py

It opens pages of mpitrain in a browser, steps to a round, and presses "Save picture". The plots come from the
notebooks' own cells. It also makes crossing.png, the curves of ring and tree in teaching.md. Needs the extra
[test-pages], and chromium.
"""

import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from mpi4py import MPI
from playwright.sync_api import Page, sync_playwright

import mpitrain
from mpitrain.collectives import (
    binomial_tree,
    hierarchical,
    linear,
    pairwise,
    recursive_doubling,
    ring,
)
from mpitrain.engines.perfetto import write_trace
from mpitrain.programs.run import run, with_comm
from mpitrain.tools.pages.report import report_page
from mpitrain.tools.pages.run_data import RunData

HERE = Path(__file__).parents[1] / "course"
PICTURES = {
    "2_trees/linear.png": ([linear.bcast], 8, 1),
    "2_trees/tree.png": ([binomial_tree.bcast], 8, 2),
    "3_ring/first_step.png": ([ring.allreduce], 4, 1),
    "3_ring/sums_are_there.png": ([ring.allreduce], 4, 3),
    "3_ring/all_have_them.png": ([ring.allreduce], 4, 6),
    "4_prices/doubling.png": ([recursive_doubling.allreduce], 8, 2),
    "5_nodes/hierarchical.png": ([hierarchical.allreduce.with_given(ranks_per_node=4)], 8, 2),
    "7_parallel/gpipe.png": (["gpipe"], 4, 99),
    "7_parallel/1f1b.png": (["1f1b"], 4, 99),
    "9_sharding/own_parts.png": ([ring.reduce_scatter], 4, 3),
    "10_tokens/alltoall.png": ([pairwise.alltoall], 4, 3),
    "11_tape/forward_and_backward.png": ([ring.allgather, ring.reduce_scatter], 4, 99),
}
"""The file, what is played on how many ranks, and after how many steps."""

DRAWN = {
    "../pictures/reductions.svg": "ring tree gossip",
    "8_gossip/graphs.png": "gossip --topology ring,star,exponential",
    "8_gossip/exponential.png": "gossip",
}
"""The file, and the arguments of `mpitrain draw` that make it."""


def running_sum(comm):
    """Lesson 1: each rank waits for the one before."""
    total = np.ones(100_000)
    if comm.rank > 0:
        comm.Recv(total, comm.rank - 1)
    if comm.rank < comm.size - 1:
        comm.Send(total, comm.rank + 1)


def two_steps(comm):
    """Lesson 6: compute, then sum the gradients; rank 2 has more samples."""
    for _ in range(2):
        time.sleep(0.001 * (1 + (comm.rank == 2)))  # stands for work
        comm.Allreduce(MPI.IN_PLACE, np.ones(1_000_000))


TIMELINES = {"1_messages/running_sum.png": running_sum, "6_sgd/two_steps.png": two_steps}
"""The file, and what four ranks do."""


def save_plots(lessons: str = "*") -> None:
    """Run each notebook that has plots, and copy these beside it. `lessons` is a pattern for the folders' names."""
    for notebook in HERE.resolve().glob(f"{lessons}/lesson.ipynb"):
        if "plt.show()" in notebook.read_text("utf-8"):
            with tempfile.TemporaryDirectory() as folder:
                command = [sys.executable, notebook.parents[2] / "site/lesson_pages.py", notebook]
                subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
                for picture in Path(folder).glob("*.png"):
                    print(shutil.copy(picture, notebook.parent))


def save_crossing(page: Page) -> None:
    """Save the times of ring and tree against the size of the data, on the interconnect of the lecture."""
    interconnect = mpitrain.Network.flat(alpha=1e-5, beta=1e-9, gamma=0)
    page.set_viewport_size({"width": 940, "height": 700})
    page.goto("about:blank")
    page.set_content(mpitrain.play(ring.allreduce, binomial_tree.allreduce, ranks=8, network=interconnect))
    # The picture has no race, so the mark of the race's size goes: its line, then its label.
    mark = page.locator("#curves text", has_text="this race")
    mark.evaluate("label => { label.previousSibling.remove(); label.remove(); }")
    page.add_style_tag(content=".keys { display: none } #curves { padding: 1px 12px 12px }")
    page.locator("#curves").screenshot(path=Path(__file__).with_name("crossing.png"))


def main() -> None:
    save_plots()
    for name, words in DRAWN.items():
        subprocess.run([sys.executable, "-m", "mpitrain", "draw", *words.split(), "-o", HERE / name], check=True)
    with sync_playwright() as playwright, tempfile.TemporaryDirectory() as folder:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 800}, device_scale_factor=1.5)
        for name, (algorithms, ranks, steps) in PICTURES.items():
            path = Path(folder) / "film.html"
            path.write_text(mpitrain.play(*algorithms, ranks=ranks), encoding="utf-8")
            page.goto(f"file://{path}")
            page.locator("#speed").select_option("4")
            if steps == 99:
                page.keyboard.press("End")
            for _ in range(0 if steps == 99 else steps):
                page.keyboard.press("ArrowRight")
                page.wait_for_function('document.querySelector("#play").textContent === "Play"')
            with page.expect_download() as download:
                page.locator("#picture").click()
            download.value.save_as(HERE / name)
            print(name)
        for name, program in TIMELINES.items():
            found = run(with_comm(program), 4, trace=True).outcome.activities
            trace = Path(folder) / "trace.json"
            write_trace(trace, found)
            path.write_text(report_page([RunData.of_trace(trace)]), encoding="utf-8")
            page.goto(f"file://{path}")
            page.locator("canvas").last.screenshot(path=HERE / name)
            print(name)
        save_crossing(page)
        browser.close()


if __name__ == "__main__":
    main()
