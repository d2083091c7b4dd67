"""The lessons' notebooks run from top to bottom, as a student runs them: `make test-course`."""

import re
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.course

nbclient = pytest.importorskip("nbclient")
nbformat = pytest.importorskip("nbformat")

COURSE = Path(__file__).parents[3] / "docs/course"


@pytest.mark.parametrize("path", sorted(COURSE.glob("*/lesson.ipynb")), ids=lambda path: path.parent.name)
def test_a_notebook_runs(path, tmp_path):
    notebook = nbformat.read(path, as_version=4)
    nbformat.validate(notebook)
    nbclient.NotebookClient(notebook, timeout=LIMIT, resources={"metadata": {"path": str(tmp_path)}}).execute()
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    assert not [output for output in outputs if output.get("name") == "stderr"]
    pages = [output for output in outputs if "<iframe" in output.get("data", {}).get("text/html", "")]
    number = int(path.parent.name.partition("_")[0])
    assert number in (1, 6, 12) or pages  # lessons about schedules show them
    plots = [output for output in outputs if "image/png" in output.get("data", {})]
    assert len(plots) == sum("plt.show()" in cell.source for cell in notebook.cells)
    steps = [cell for cell in notebook.cells if cell.cell_type == "code" and "yield Step(" in cell.source]
    assert number not in (2, 3) or steps  # the first exercises that ask for them


def test_the_cells_of_the_tutorial_run_again_and_fit_shows_its_curve(tmp_path):
    cells = re.findall(r"^```python\n(.*?)^```$", (COURSE.parent / "start/tutorial.md").read_text("utf-8"), re.M | re.S)
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(one) for one in (*cells, cells[-1])])
    nbclient.NotebookClient(notebook, timeout=LIMIT, resources={"metadata": {"path": str(tmp_path)}}).execute()
    for cell in notebook.cells[-2:]:
        (picture,) = [one.data["image/svg+xml"] for one in cell.outputs if "image/svg+xml" in one.get("data", {})]
        assert picture.count("<polyline") == 2 and cell.outputs[-1].text.endswith("True\n")
    assert len([*tmp_path.glob("runs/*")]) == 2
