"""The site of the manual, in a window of 1280 x 720: `make test-pages`."""

import subprocess
import sys
from pathlib import Path

import pytest

from mpitrain.collectives.catalogue import CATALOGUE

pytestmark = pytest.mark.pages

pytest.importorskip("playwright")
from playwright.sync_api import expect  # noqa: E402

ROOT = Path(__file__).parents[4]
LESSONS = sorted(ROOT.glob("docs/course/*/lesson.ipynb"), key=lambda path: int(path.parent.name.partition("_")[0]))

CUT_OFF = """() => [document.documentElement, ...document.querySelectorAll("article .table-wrapper, article pre")]
    .filter((one) => one.scrollWidth > one.clientWidth + 1).map((one) => one.innerText.slice(0, 80))"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, ROOT / "docs/site/build.py", folder], check=True)
    return folder


@pytest.fixture
def page(page):
    page.set_viewport_size({"width": 1280, "height": 720})
    return page


def test_nothing_is_cut_off_on_the_right(page, site):
    found = {}
    for path in (site / "index.html", *site.glob("docs/**/*.html"), *site.glob("gallery/*/index.html")):
        if not path.name.endswith(".py.html"):
            page.goto(path.as_uri())
            found[path.relative_to(site)] = page.evaluate(CUT_OFF)
    assert len(found) > 50
    assert {path: cut for path, cut in found.items() if cut} == {}


def test_lessons_are_in_their_order_with_their_output_and_films(page, site):
    for number, lesson in enumerate(LESSONS, 1):
        page.goto((site / lesson.relative_to(ROOT)).as_uri() + ".html")
        expect(page.locator(".toctree-l1.current .toctree-l2 > a").nth(number - 1)).to_contain_text(f"Lesson {number}:")
        assert page.locator(".output").count() > 0
        films = page.frames[1:]
        assert len(films) == lesson.read_text("utf-8").count('"mpitrain.play(')
        for film in films:
            film.locator("#scrub").fill("1000")
            expect(film.locator("#status")).not_to_contain_text("start")
            film.wait_for_function("document.documentElement.scrollHeight <= innerHeight")
            assert film.evaluate("document.querySelector('.figures').getBoundingClientRect().bottom") <= 720


def test_a_training_in_a_lesson_prints_the_same_in_each_build():
    program = "import sys, pathlib, lesson_pages; print(lesson_pages.lesson_page(pathlib.Path(sys.argv[1])))"
    command = [sys.executable, "-c", program, ROOT / "docs/course/6_sgd/lesson.ipynb"]
    first, second = (subprocess.check_output(command, cwd=ROOT / "docs/site") for _ in range(2))
    assert first == second and b"epoch 3/3" in first


@pytest.mark.parametrize(
    ("name", "galleries"), [("reference/algorithms", ["flat"]), ("guides/teaching", ["flat", "torus"])]
)
def test_links_lead_to_the_film_of_every_algorithm(page, site, name, galleries):
    page.goto((site / f"docs/{name}.html").as_uri())
    links = set(page.locator("table a").evaluate_all("all => all.map((link) => link.href)"))
    films = [f"{collective}-{name}.html" for collective, family in CATALOGUE.items() for name in family]
    assert {(site / "gallery" / folder / film).as_uri() for folder in galleries for film in films} <= links
    assert links <= {path.as_uri() for path in site.glob("gallery/*/*.html")}
