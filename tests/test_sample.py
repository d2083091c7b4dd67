"""CI runs a sample of the slow tests. No case may be left out for ever, and no test at all."""

import shutil
from pathlib import Path


def test_the_samples_together_are_all_cases_and_each_has_every_test(launch, tmp_path):
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    tests = "import pytest\ndef test_one(): ...\n@pytest.mark.parametrize('case', range(5))\ndef test_five(case): ..."
    (tmp_path / "test_it.py").write_text(tests)
    listed = [launch(0, "-m", "pytest", "--collect-only", "-q", SAMPLE=f"{turn}/2") for turn in (1, 2)]
    first, second = (set(process.communicate(timeout=60)[0].partition("\n\n")[0].split()) for process in listed)
    assert first & second == {"test_it.py::test_one"}
    assert (len(first), len(second)) == (1 + 3, 1 + 2)
