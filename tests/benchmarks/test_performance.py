"""What `make bench` writes: tables from the jobs' numbers, between markers, and nothing else of the page."""

import performance
import performance_tables as tables
import pytest

PAGE = """# Page
By hand.
<!-- make bench: first -->
old
<!-- end: first -->
More by hand.
<!-- make bench: second -->
<!-- end: second -->
The end.
"""


COLUMN = tables.Column(("model",), {("mlp",): "1", ("cnn",): "2"})


def test_a_measurement_renews_its_processors_column_and_keeps_all_else():
    page = tables.renewed(PAGE, "first", "run a|b", "EPYC", COLUMN)
    page = tables.renewed(page, "first", "run a|b", "Xeon", COLUMN._replace(cells={("cnn",): "3", ("old",): "4"}))
    page = tables.renewed(page, "first", "run a|b", "Xeon", COLUMN._replace(cells={("mlp",): "5", ("gpt",): "6"}))
    table = "| model | EPYC | Xeon |\n| --- | ---: | ---: |\n| mlp | 1 | 5 |\n| gpt |  | 6 |\n| cnn | 2 |  |"
    assert page == PAGE.replace("old", f"`run a|b`\n\n{table}")


def test_the_titles_of_processors():
    xeon = tables.processor_title("Intel(R) Xeon(R) Gold 6148 CPU @ 2.40GHz", "avx512", "1")
    assert xeon == "Intel Xeon Gold 6148 2.40GHz (avx512), 1"
    assert tables.processor_title("AMD EPYC 7763 64-Core Processor", "avx2", "0.7.0") == "AMD EPYC 7763 (avx2), 0.7.0"


def test_processors_of_one_name_with_other_kernels_keep_their_columns():
    page = tables.renewed(PAGE, "first", "", tables.processor_title("EPYC", "avx2", "1"), COLUMN)
    newer = COLUMN._replace(cells={("mlp",): "5"})
    page = tables.renewed(page, "first", "", tables.processor_title("EPYC", "avx512", "1"), newer)
    assert "| model | EPYC (avx2), 1 | EPYC (avx512), 1 |\n| --- | ---: | ---: |\n| mlp | 1 | 5 |" in page


def test_a_new_version_replaces_the_column_of_its_processor():
    page = tables.renewed(PAGE, "first", "", "EPYC, 0.6.0", COLUMN)
    page = tables.renewed(page, "first", "", "Xeon, 0.6.0", COLUMN)
    page = tables.renewed(page, "first", "", "EPYC, 0.7.0", COLUMN._replace(cells={("mlp",): "5"}))
    assert "| model | EPYC, 0.7.0 | Xeon, 0.6.0 |\n| --- | ---: | ---: |\n| mlp | 5 | 1 |\n| cnn |  | 2 |" in page


def test_ratios_have_two_digits():
    shown = [tables.two_digits(ratio) for ratio in (0.924, 0.997, 1.04, 2.26, 9.97, 15.12)]
    assert shown == ["0.92", "1.0", "1.0", "2.3", "10", "15"]


@pytest.mark.parametrize(
    "page", ["", PAGE.replace("<!-- end: first -->", ""), PAGE + PAGE, "<!-- end: first --><!-- make bench: first -->"]
)
def test_a_page_without_its_markers_is_refused(page):
    expected = "^section first: expected one <!-- make bench: first --> and after it one <!-- end: first -->$"
    with pytest.raises(ValueError, match=expected):
        tables.renewed(page, "first", "", "EPYC", COLUMN)


def test_the_pages_have_a_place_for_every_section():
    names = {*performance.sections(), "machine", "versus_ddp", "versus_torch", "hosts", "hosts_ddp", "layers"}
    page = performance.PAGE.read_text()
    for name in names:
        tables.renewed(page, name, "", "EPYC", COLUMN)
    assert page.count("<!-- make bench: ") == len(names)


def test_a_case_of_layers_counts_with_the_median_of_its_jobs():
    jobs = [{"tape": {"a": a, "b": 8.0, "c": 0.25}, "float32": {"d": 1.0}} for a in (0.1, 0.5, 9.0)]
    assert [*tables.layers({1: jobs}).cells.values()] == ["1.0; 0.25", "1.0; 1.0"]


def record(nbytes, us, library, way="shared direct", **more):
    engine, algorithm = way.split()
    return {
        "nbytes": nbytes, "engine": engine, "algorithm": algorithm, "median_us": us, "library_median_us": library,
        "busbw": nbytes / us / 1000, "ratio": library and library / us, "call": "adhoc",
    } | more  # fmt: skip


def test_a_number_is_the_median_of_its_jobs():
    jobs = [{"records": [record(8, us, 10.0), record(16, 2 * us, None)]} for us in (5.0, 1.0, 4.0)]
    first, second = tables.medians(jobs)
    assert (first["median_us"], first["ratio"], first["busbw"]) == (4.0, 2.5, 8 / 4000)
    assert (second["median_us"], second["library_median_us"], second["ratio"]) == (8.0, None, None)


TWO = [
    record(1024, 2.0, 1.0),
    record(65536, 1000.0, 8000.0),
    record(8, 1, 9, call="plan"),
    record(65536, 1, 5, call="plan"),
]


def test_every_row_of_the_sweep_has_a_dot_and_slow_ones_are_counted():
    kinds = [("setup", False, 0.1), ("started", False, 0.4), ("started", True, 0.5), ("started", False, 5.0)]
    jobs = [{"records": [record(8, 1.0, ratio, group=group, changing=changing) for group, changing, ratio in kinds]}]
    assert tables.ratios_of_calls(jobs) == {"setup": [0.1], "started": [0.4, 5.0], "started, new sizes": [0.5]}
    cells = {("communication", "node"): "1.0; 0.40; 1 of 3", ("setup", "node"): "0.10; 0.10; 1 of 1"}
    assert tables.calls({"node": jobs}).cells == cells


def test_plain_calls_count_at_every_size_and_plans_from_64_kib():
    cells = tables.world({"bcast": [{"records": TWO}]}).cells
    assert cells == {("bcast", "call"): "2.0; 0.50", ("bcast", "plan"): "5.0; 5.0"}


def test_the_other_tables():
    cells = tables.libraries({"MPICH": [{"records": TWO}]}).cells
    assert cells == {("adhoc", "MPICH"): "2.0; 0.50", ("plan", "MPICH"): "6.7; 5.0"}
    jobs = [{"records": [record(8, 1.0, 8.0), record(2048, 4.0, 2.0)]}]
    assert tables.hosts({"two": jobs}).cells == {("two",): "2.0; 0.50"}
    jobs = [{"mlp": {"ratio": mlp}, "cnn": {"ratio": 1.5}} for mlp in (2.0, 9.0, 2.5)]
    assert tables.versus_numpy({1: jobs}).cells == {("2 trainings",): "1.5 to 2.5"}


def test_beside_pytorch_its_fastest_eager_variant_counts():
    seconds = {"mpitrain": 0.002, "PyTorch": 0.006, "PyTorch, channels last": 0.004, "torch.compile": 0.001}
    jobs = [{"seconds": seconds, "ratio": 2.0}]
    assert tables.versus({"cnn": jobs}).cells == {
        ("cnn", "PyTorch"): "2.0",
        ("cnn", "torch.compile"): "0.50",
    }
