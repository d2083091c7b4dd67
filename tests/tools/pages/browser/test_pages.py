"""The pages in a browser, as a reader uses them: `make test-pages`."""

import math
import re
import subprocess
import sys
from itertools import pairwise

import pytest

pytestmark = pytest.mark.pages

pytest.importorskip("playwright")
from playwright.sync_api import expect  # noqa: E402

OWN = """\
from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Reduce, Send, Step


@collective("allreduce", chunks=per_rank)
def mine(rank, size):
    for k in range(1, size + 2):
        left, right = (rank - 1) % size, (rank + 1) % size
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])
"""


def mpitrain(*arguments, cwd, code=0):
    done = subprocess.run([sys.executable, "-m", "mpitrain", *arguments], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done


@pytest.fixture(scope="module")
def ring(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ring")
    mpitrain("draw", "allreduce", "--algorithm", "ring", "-n", "8", "--html", "ring.html", cwd=folder)
    return f"file://{folder}/ring.html"


def lit(page):
    """The marked rows: round, step and line of the code."""
    return page.locator(".lit").all_inner_texts()


@pytest.mark.gate
def test_one_steps_through_the_rounds(page, ring):
    page.goto(ring)
    expect(page.locator("#status")).to_have_text("start, 14 rounds")
    page.locator("#speed").select_option("4")
    for number in (1, 2):
        page.locator("#forth").click()
        expect(page.locator("#status")).to_have_text(f"round {number} of 14")
        expect(page.locator("#play")).to_have_text("Play")  # it has come to its end, and waits
    table, step, code = lit(page)
    assert table.split() == ["2", "8", "128", "KiB", "18.5", "µs"]  # 1.5 + 128 KiB (0.08 + 0.05) / 1000
    assert step.split("\t")[1].strip() == "send chunk 6 to rank 1; add what rank 7 sent to chunk 5"
    assert "yield Step(" in code and "Reduce" in code
    page.locator("#back").click()
    expect(page.locator("#status")).to_have_text("round 1 of 14")


@pytest.mark.gate
def test_the_picture_fills_a_projector(page, ring):
    page.set_viewport_size({"width": 1280, "height": 720})
    page.goto(ring)
    small = page.locator("canvas").bounding_box()
    page.keyboard.press("f")
    expect(page.locator(".panels")).to_be_hidden()
    large = page.locator("canvas").bounding_box()
    assert large["width"] * large["height"] > 0.75 * 1280 * 720
    assert large["y"] + large["height"] <= page.locator("#play").bounding_box()["y"] < 720
    page.mouse.click(1200, 400)
    page.locator("#fullscreen").click()
    expect(page.locator("#rank")).to_have_value("7")
    assert page.locator("canvas").bounding_box() == small


def test_keys_do_what_buttons_do(page, ring):
    page.goto(ring)
    page.keyboard.press("End")
    expect(page.locator("#status")).to_have_text("round 14 of 14")
    assert "Copy" in lit(page)[2]
    page.keyboard.press("ArrowLeft")
    expect(page.locator("#status")).to_have_text("round 13 of 14")
    page.keyboard.press("Home")
    page.keyboard.press("Space")
    expect(page.locator("#play")).to_have_text("Pause")
    expect(page.locator("#status")).to_have_text("round 2 of 14")
    page.keyboard.press("Space")
    expect(page.locator("#play")).to_have_text("Play")
    # Every control can be reached, and shows that it has been.
    reached = set()
    for _ in range(13):
        page.keyboard.press("Tab")
        reached.add(page.evaluate("document.activeElement.id"))
    assert {"back", "play", "forth", "scrub", "speed", "clock", "nbytes", "picture", "rank"} <= reached


def test_the_clock_can_show_seconds_for_any_size(page, ring):
    page.goto(ring)
    page.locator("#clock").select_option("time")
    expect(page.locator("#status")).to_have_text("0 µs of 214 µs")  # 14 (1.5 us + 128 KiB / 12.5 GB/s) + 7 sums
    page.locator("#nbytes").fill("0")
    expect(page.locator("#status")).to_have_text("0 µs of 21 µs")  # 14 messages


def test_a_barrier_takes_the_time_of_its_messages_alone(page, tmp_path):
    open_film(page, tmp_path, "dissemination", "barrier", "-n", "8")
    page.locator("#clock").select_option("time")
    expect(page.locator("#status")).to_have_text("0 µs of 4.5 µs")  # log2(8) messages of 1.5 us


def test_no_line_of_the_code_hides_the_number_of_another(page, tmp_path):
    open_film(page, tmp_path, "double_tree", "reduce", "-n", "8")
    lines = page.locator(".code div").all()
    assert "" in [line.text_content() for line in lines]
    assert min(line.bounding_box()["height"] for line in lines) > 14


def test_a_picture_can_be_saved(page, ring, tmp_path):
    page.goto(ring)
    with page.expect_download() as download:
        page.locator("#picture").click()
    download.value.save_as(tmp_path / "ring.png")
    assert download.value.suggested_filename == "ring.allreduce.png"
    assert (tmp_path / "ring.png").read_bytes().startswith(b"\x89PNG")


def test_a_projector_shows_a_film_and_its_code(page, ring, tmp_path):
    page.set_viewport_size({"width": 1280, "height": 720})
    page.goto(ring)
    assert bottom(page, ".code") <= 720
    mpitrain("draw", "alltoall", "--algorithm", "bruck", "-n", "8", "--html", "film.html", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/film.html")
    assert bottom(page, "canvas") <= 720


def bottom(page, selector):
    box = page.locator(selector).bounding_box()
    return box["y"] + box["height"]


def test_a_pipeline_can_be_read_before_it_plays(page, tmp_path):
    mpitrain("draw", "pipeline", "--algorithm", "1f1b", "-n", "1", "--html", "film.html", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/film.html")
    expect(page.locator("#status")).to_have_text("0 of 24 units of time")
    expect(page.locator(".keys")).to_contain_text("Click a stage to see its program.")
    first = "[...document.querySelector('canvas').getContext('2d').getImageData(90, 16, 36, 32).data]"
    pixels = page.evaluate(first)
    assert min(map(max, zip(pixels[::4], pixels[1::4], pixels[2::4], strict=True))) < 64  # "F0" is in dark ink


@pytest.mark.gate
def test_a_wrong_algorithm_stops_at_its_fault(page, tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    told = mpitrain("draw", "--algorithm", "own.py", "-n", "4", "--html", "own.html", cwd=tmp_path, code=2).stderr
    page.goto(f"file://{tmp_path}/own.html")
    expect(page.locator("#fault")).to_be_visible()
    assert f"mpitrain: {page.locator('#fault').inner_text()}\n" == told
    page.locator("#back").click()
    expect(page.locator("#fault")).to_be_hidden()


def test_a_program_plays_beside_its_code_up_to_its_deadlock(page, tmp_path):
    lines = ["from mpi4py.MPI import COMM_WORLD as comm", "comm.sendrecv(1, 1 - comm.rank)", "comm.recv()"]
    (tmp_path / "p.py").write_text("\n".join(lines))
    mpitrain("draw", "p.py", "-n", "2", "--html", "p.html", cwd=tmp_path, code=1)
    page.goto(f"file://{tmp_path}/p.html")
    expect(page.locator("#fault")).to_contain_text("deadlock")
    page.locator("#back").click()
    expect(page.locator("#status")).to_have_text("round 1 of 2")
    table, step, code = lit(page)
    assert (table.split(), code) == (["1", "2", "5", "B"], lines[1]) and "send 5 B to rank 1" in step


TORUS = 'topology = "torus"\nshape = {}\nalpha = "1 us"\nbeta = "10 GB/s"\ngamma = "50 GB/s"\nports = "links"\n'

WRITTEN = """() => {
    const texts = [], pen = CanvasRenderingContext2D.prototype, usual = pen.fillText;
    pen.fillText = function (text, x, y) {
        texts.push({ text: `${text}`, x, y, size: +this.font.match(/([\\d.]+)px/)[1] });
        usual.call(this, text, x, y);
    };
    document.querySelector("#scrub").dispatchEvent(new Event("input"));
    pen.fillText = usual;
    return texts.filter(({ text }) => text);
}"""
"""Draws the picture again, and returns each text in it with its place and its size."""


def open_film(page, folder, *arguments, shape=None):
    """Open the film of an allreduce in a window of 1280 x 720; on a torus, if it has a `shape`."""
    if shape:
        (folder / "torus.toml").write_text(TORUS.format(shape))
        arguments = (*arguments, "--network", "torus.toml", "-n", str(math.prod(shape)))
    mpitrain("draw", "--html", "film.html", "--algorithm", *arguments, cwd=folder)
    page.set_viewport_size({"width": 1280, "height": 720})
    page.goto(f"file://{folder}/film.html")


@pytest.mark.parametrize("algorithm", ["ring", "multiport_swing", "trivance"])
@pytest.mark.parametrize("ranks", [9, 16])
def test_every_chunk_can_be_read_on_9_and_16_ranks(page, tmp_path, algorithm, ranks):
    open_film(page, tmp_path, algorithm, "-n", str(ranks))
    texts = page.evaluate(WRITTEN)
    assert sum(one["text"].isdigit() for one in texts) >= ranks * ranks
    assert min(one["size"] for one in texts) >= 11 and bottom(page, "canvas") <= 720
    page.keyboard.press("End")
    cell = next(one for one in page.evaluate(WRITTEN) if one["text"] == "all")
    page.locator("canvas").hover(position={"x": cell["x"], "y": cell["y"]})
    expect(page.locator("canvas")).to_have_attribute("title", f"ranks 0-{ranks - 1}")


@pytest.mark.parametrize("arguments", [("ring",), ("halving_doubling",), ("pairwise", "alltoall")])
def test_no_message_covers_a_chunk(page, tmp_path, arguments):
    """While a round is under way, the inside of each chunk has the pixels that it has without messages."""
    open_film(page, tmp_path, *arguments, "-n", "8")
    changed = page.evaluate("""() => {
      const scrub = document.querySelector("#scrub"), pen = document.querySelector("canvas").getContext("2d");
      const { chunk } = ChunksScene.prototype, boxes = [];
      ChunksScene.prototype.chunk = function (pen, x, y, value) {
        boxes.push([x - this.cell / 2 + 3, y - 0.2 * this.rowHeight, this.cell - 6, 0.4 * this.rowHeight]);
        chunk.call(this, pen, x, y, value);
      };
      const insides = () => {
        boxes.length = 0;
        scrub.dispatchEvent(new Event("input"));
        return boxes.map((box) => pen.getImageData(...box).data.join());
      };
      scrub.step = "any";
      scrub.value = 0.4 * scrub.max;
      const shown = insides();
      ChunksScene.prototype.fly = () => {};
      return insides().map((pixels, at) => pixels !== shown[at]);
    }""")
    assert len(changed) >= 64 and not any(changed)


@pytest.mark.parametrize(("shape", "links"), [([16], 32), ([4, 4], 64), ([8, 8], 256), ([4, 4, 4], 384), ([2] * 4, 64)])
def test_a_torus_shows_the_load_of_each_link(page, tmp_path, shape, links):
    """In its first round, Swing on all ports sends half of the data to the neighbours, in equal parts."""
    open_film(page, tmp_path, "multiport_swing", shape=shape)
    page.locator("#nbytes").fill("22")
    page.locator("#scrub").fill("1")
    ranks, texts = math.prod(shape), page.evaluate(WRITTEN)
    assert sum(one["text"] == str(round(2048 * ranks / links)) for one in texts) == links
    assert {str(rank) for rank in range(ranks)} <= {one["text"] for one in texts}
    box = page.locator("canvas").bounding_box()
    assert all(0 < one["x"] < box["width"] and 0 < one["y"] < box["height"] and one["size"] >= 11 for one in texts)
    assert bottom(page, "canvas") <= 720
    page.locator("#view").select_option(label="chunks")
    assert "chunk 0" in {one["text"] for one in page.evaluate(WRITTEN)}


def test_two_algorithms_race_beside_each_other_on_a_torus(page, tmp_path):
    open_film(page, tmp_path, "trivance,ring", shape=[3, 3])
    left, right = (canvas.bounding_box() for canvas in page.locator("canvas").all())
    assert left["x"] + left["width"] <= right["x"] and right["y"] + right["height"] <= 720
    texts = [one["text"] for one in page.evaluate(WRITTEN)]
    assert texts.count("455") == 36 and texts.count("1820") == 12  # 2 * 8 / 9 MiB, over four links or one


def test_the_gallery_of_a_torus_names_no_winner_where_ranges_overlap(page, tmp_path):
    (tmp_path / "torus.toml").write_text(TORUS.format([3, 3]))
    mpitrain("gallery", "site", "-n", "9", "--network", "torus.toml", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/site/index.html")
    assert page.locator(".map").first.get_by_role("rowheader").all_inner_texts()[-2:] == ["8 ranks", "9 ranks"]
    assert page.locator(".map i").count() > 0 and page.locator("a", has_text="undecided").count() == 0


@pytest.fixture(scope="module")
def gallery(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    mpitrain("gallery", "site", "-n", "5", cwd=folder)
    return folder / "site"


def test_all_pages_of_the_gallery_move(page, gallery):
    pages = sorted(gallery.glob("*.html"))
    assert len(pages) > 60
    for path in pages:
        page.goto(f"file://{path}")
        for link in page.locator("a").all()[:3]:
            assert (gallery / link.get_attribute("href").partition("#")[0]).exists()
        if path.name != "index.html":
            page.keyboard.press("End")
            expect(page.locator("#status")).to_have_text(re.compile(r"(\d.*) of \1"))


def test_worlds_of_one_rank_and_of_many_are_shown(page, tmp_path):
    """One rank sends nothing; 64 send thousands of messages at a time."""
    for collective, ranks in (
        ("gossip", "1"),
        ("allreduce", "1"),
        ("alltoall", "1"),
        ("gossip", "2"),
        ("alltoall", "64"),
    ):
        mpitrain("draw", collective, "-n", ranks, "--html", "film.html", cwd=tmp_path)
        page.goto(f"file://{tmp_path}/film.html")
        for number in range(page.locator("#first option").count()):
            page.locator("#first").select_option(str(number))
            page.locator("#forth").click()
            page.locator("#clock").select_option(index=page.locator("#clock option").count() - 1)
            page.locator("body").press("End")


def test_a_wrong_algorithm_is_called_so_beside_a_right_one(page, tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    mpitrain("draw", "--algorithm", "own.py,ring", "-n", "4", "--html", "own.html", cwd=tmp_path, code=2)
    page.goto(f"file://{tmp_path}/own.html")
    page.locator("#second").select_option(label="ring.allreduce")
    wrong, right = page.locator("figcaption").all_inner_texts()
    assert wrong.startswith("mine.allreduce: wrong: own.py:9, 4 ranks") and right.startswith("ring.allreduce: ")


def test_an_algorithm_of_ones_own_is_shown_first_beside_another(page, tmp_path):
    (tmp_path / "own.py").write_text(OWN.replace("size + 2", "size").replace("allreduce", "reduce_scatter"))
    mpitrain("draw", "reduce_scatter", "--algorithm", "all,own.py", "-n", "4", "--html", "own.html", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/own.html")
    shown = [caption.partition(":")[0] for caption in page.locator("figcaption").all_inner_texts()]
    assert shown == ["mine.reduce_scatter", "ring.reduce_scatter"]


def test_two_algorithms_race_on_one_clock(page, gallery):
    page.goto(f"file://{gallery}/allreduce.html")
    page.locator("#first").select_option(label="ring.allreduce")
    page.locator("#second").select_option(label="linear.allreduce")
    page.keyboard.press("End")
    captions = page.locator("figcaption").all_inner_texts()
    assert captions[0].startswith("ring.allreduce: done after") and captions[1].startswith("linear.allreduce: done")


def test_a_race_is_to_scale_and_its_curves_cross_where_the_formulas_do(page, tmp_path):
    """6 (alpha + beta n) = 14 (alpha + beta n / 8) on 8 ranks; and a message of the ring has an eighth of the data."""
    costs = ("--alpha", "1e-5", "--beta", "1e-9", "--gamma", "0")
    mpitrain("draw", "--algorithm", "ring,binomial_tree", "-n", "8", *costs, "--html", "race.html", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/race.html")
    expected = f"Faster: binomial_tree.allreduce below {8e-5 / 4.25e-9 / 1024:.1f} KiB, then ring.allreduce"
    expect(page.locator("#curves h2")).to_have_text(expected)
    page.evaluate("""() => {
      window.heights = {};
      ChunksScene.prototype.chunk = function (pen) { heights[this.film.name] = this.rowHeight * pen.getTransform().d; };
    }""")
    for key in ("End", "f"):
        page.keyboard.press(key)
        heights = page.evaluate("heights")
        assert heights["binomial_tree.allreduce"] == pytest.approx(8 * heights["ring.allreduce"])


@pytest.mark.parametrize("pair", ["double_tree,ring", "segmented_ring,binomial_tree"])
def test_the_curves_of_a_race_cross_where_price_says_though_segments_vary(page, tmp_path, pair):
    mpitrain("draw", "--algorithm", pair, "-n", "8", "--html", "race.html", cwd=tmp_path)
    page.goto(f"file://{tmp_path}/race.html")
    shown = page.locator("#curves h2").inner_text().replace(".allreduce", "").replace("Faster", "cheapest")
    assert shown in mpitrain("price", "--algorithm", pair, "-n", "8", cwd=tmp_path).stdout


def test_a_gallery_without_code_holds_none(tmp_path, gallery):
    mpitrain("gallery", "site", "-n", "3", "--no-code", cwd=tmp_path)
    assert "yield Step(" in (gallery / "allreduce-ring.html").read_text()
    assert [path.name for path in (tmp_path / "site").iterdir() if "yield " in path.read_text()] == []


def test_the_overview_has_a_best_algorithm_for_every_case(page, gallery):
    page.goto(f"file://{gallery}/index.html")
    rows = page.locator(".map").first.locator(".row:not(.marks)")
    assert rows.count() == 14
    for row in rows.all():
        boxes = [cell.bounding_box() for cell in row.locator("a").all()]
        assert all(abs(a["x"] + a["width"] - b["x"]) < 1 for a, b in pairwise(boxes))


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Two virtual runs, and the trace of the second."""
    folder = tmp_path_factory.mktemp("runs")
    options = ["train", "--virtual", "4", "--epochs", "2", "--batch", "128", "--progress", "none"]
    mpitrain(*options, "--name", "one", cwd=folder)
    mpitrain(*options, "--name", "two", "--strategy", "dpsgd", "--trace", "trace.json", cwd=folder)
    return folder


@pytest.mark.gate
def test_a_report_shows_where_the_time_went(page, runs):
    one, two = sorted((runs / "runs").iterdir(), key=lambda run: run.name.rpartition("-")[2])
    mpitrain("report", str(one), str(two), cwd=runs)
    page.goto(f"file://{runs}/report.html")
    for title in ("Time of each rank", "Traffic", "Collectives", "Timeline"):
        expect(page.get_by_role("heading", name=title, exact=True)).to_have_count(2)
    expect(page.locator("svg[aria-label='distance from consensus'] polyline").first).to_be_visible()
    columns = page.locator("svg[aria-label='time of all steps'] rect").count()
    assert columns == (4 + 1) * 3 + (4 + 1) * 2, "with a legend; for gossip, waiting is no part of its own"


def test_the_report_of_a_comparison_is_one_screen(page, tmp_path):
    names = ["ring", "binomial_tree", "gossip", "dpsgd", "sgp", "local(every=2)", "sync+topk"]
    tiny = ["--virtual", "2", "--hidden", "4", "--steps", "4", "--eval-every", "2", "--seeds", "2"]
    mpitrain("compare", *names, *tiny, cwd=tmp_path)
    mpitrain("report", cwd=tmp_path)
    page.set_viewport_size({"width": 1366, "height": 768})
    page.goto(f"file://{tmp_path}/report.html")
    assert page.evaluate("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]") == [1366, 768]
    assert page.locator("td:first-child").all_inner_texts() == names
    assert page.locator("polyline").count() == page.locator("polygon").count() == 3 * 7
    own = page.locator("polyline").nth(3).get_attribute("points")
    page.get_by_label("score").select_option("accuracy (%) of the mean model")
    assert page.locator("polyline").nth(3).get_attribute("points") != own
    page.get_by_label("dpsgd").uncheck()
    assert page.locator("polyline").count() == 3 * 6


def test_a_report_fills_the_page_and_has_one_colour_for_one_thing(page, runs):
    mpitrain("report", str(min((runs / "runs").iterdir())), "--out", "one.html", cwd=runs)
    page.set_viewport_size({"width": 1900, "height": 900})
    page.goto(f"file://{runs}/one.html")
    assert max(box["x"] + box["width"] for box in (one.bounding_box() for one in page.locator("svg").all())) > 1850
    lines = page.locator("polyline:has(title)").evaluate_all(
        "all => all.map(one => [one.textContent, one.getAttribute('stroke')])"
    )
    names, colours = zip(*{tuple(line) for line in lines}, strict=True)
    assert sorted(names) == ["baseline", "held out", "training"] and len(set(colours)) == 3
    ticks = page.locator("svg[aria-label='loss (logarithmic)'] line[stroke='#e3e7eb']").evaluate_all(
        "all => all.map(one => [+one.nextSibling.textContent, +one.getAttribute('y1')])"
    )
    slopes = [(b[1] - a[1]) / math.log(b[0] / a[0]) for a, b in pairwise(ticks)]
    assert len(slopes) > 1 and slopes == pytest.approx([slopes[0]] * len(slopes))


def test_a_timeline_can_be_enlarged_and_read(page, runs):
    mpitrain("report", "trace.json", "--out", "trace.html", cwd=runs)
    page.goto(f"file://{runs}/trace.html")
    canvas = page.locator("canvas").last
    whole = canvas.screenshot()
    page.locator("button.in").click(click_count=5)
    assert canvas.screenshot() != whole
    page.locator("button.all").click()
    box = canvas.bounding_box()
    canvas.hover(position={"x": box["width"] / 3, "y": 5})
    assert re.match(r"rank 0 program: (compute|wait), ", page.locator("p.keys").last.inner_text())


def test_the_report_of_the_doctor_has_curves_and_leaves_texts_as_they_are(page, tmp_path):
    from mpitrain.tools.pages.doctor import doctor_page

    timed = {
        "collective": "allreduce",
        "ranks": 2,
        "rounds": 3,
        "median_us": 2.0,
        "library_median_us": 3.0,
        "ratio": 1.5,
    }
    records = {"within a node": [timed | {"nbytes": nbytes} for nbytes in (64, 1024)]}
    parts = [
        {"name": name, "verdict": "FAIL", "text": "<b>a</b>", "remedy": "<i>b</i>", "records": records.get(name, [])}
        for name in ("nodes", "links", "within a node", "between nodes", "meshes", "scaling", "tuning")
    ]
    facts = {"mpitrain": "1", "date": "today", "job": {}, "checks": [], "parts": parts}
    (tmp_path / "it.html").write_text(doctor_page(facts))
    page.goto(f"file://{tmp_path}/it.html")
    assert page.locator("svg[aria-label=allreduce] polyline title").all_text_contents() == ["mpitrain", "MPI library"]
    assert page.locator("td b, td i").count() == 0 and page.get_by_text("<b>a</b>").count() == len(parts)
