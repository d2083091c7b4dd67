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


def test_only_what_stands_between_the_markers_changes():
    new = tables.rewritten(PAGE, {"first": "| new |\n"})
    assert new == PAGE.replace("old", "| new |")
    assert tables.rewritten(new, {"first": "old"}) == PAGE
    both = tables.rewritten(PAGE, {"second": "2", "first": "1\n\n1"})
    assert both == PAGE.replace("old", "1\n\n1").replace("second -->\n<!--", "second -->\n2\n<!--")


@pytest.mark.parametrize(
    "page", ["", PAGE.replace("<!-- end: first -->", ""), PAGE + PAGE, "<!-- end: first --><!-- make bench: first -->"]
)
def test_a_page_without_its_markers_is_refused(page):
    expected = "^section first: expected one <!-- make bench: first --> and after it one <!-- end: first -->$"
    with pytest.raises(ValueError, match=expected):
        tables.rewritten(page, {"first": "x"})


def test_the_pages_have_a_place_for_every_section():
    names = {*performance.sections(), "machine", "step", "versus_ddp", "versus_torch", "versus_threads"}
    names |= {"hosts", "hosts_ddp", "hosts_peers"}
    page = performance.PAGE.read_text()
    tables.rewritten(page, dict.fromkeys(names, ""))
    assert page.count("<!-- make bench: ") == len(names)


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


def test_a_collective():
    assert tables.collective({2: [{"records": TWO}]}) == (
        "| bytes | 2 ranks: us | ratio |\n| ---: | ---: | ---: |\n| 1,024 | 2.0 | 0.50 |\n| 65,536 | 1,000.0 | 8.00 |"
    )


def test_plain_calls_count_at_every_size_and_plans_from_64_kib():
    jobs = {("reduce", ranks): [{"records": TWO}] for ranks in (2, 4)}
    assert tables.plain(jobs) == (
        "| collective | 2 ranks | 4 ranks |\n| --- | ---: | ---: |\n| reduce | 2.00; 0.50 | 2.00; 0.50 |"
    )
    assert tables.plans(jobs).endswith("| reduce | 5.00; 5.00 | 5.00; 5.00 |")


def test_a_choice_beside_the_best():
    def job(*ratios):
        return {"records": [
            {"collective": name, "nbytes": n, "ratio": r}
            for (name, n), r in zip((("reduce", 8), ("reduce", 64), ("scan", 8)), ratios, strict=True)
        ]}  # fmt: skip

    jobs = [job(1.0, 1.5, 1.0), job(1.0, 1.2, 4.0), job(1.0, 1.44, 1.0)]
    assert tables.tuning({2: jobs}).endswith("\n| 2 | 3 | 1.129 | 1.44 | 1 |")


def test_calls_on_shared_arrays_beside_plans_and_ordinary_arrays():
    times = {"library": 16.0, "ordinary": 8.0, "plan": 1.0}
    jobs = [
        {"records": [{"nbytes": 8, "empty": us, **times}, {"nbytes": 2048, "empty": 8.0, **times}]} for us in (1, 2, 9)
    ]
    assert tables.empty_arrays({2: jobs}).endswith(
        "\n| 8 | 2.0 | 8.00 | 16.00 | 2.00 |\n| 2,048 | 8.0 | 2.00 | 16.00 | 2.00 |"
        "\n| geometric mean |  | 4.00 | 16.00 | 2.00 |"
    )


def test_the_other_tables():
    jobs = [{"records": [record(8, 1.0, 8.0), record(2048, 4.0, 2.0)]}]
    assert tables.hosts({"two": jobs}).endswith("\n| two | 2.00 | 0.50 | 2,048 |")
    assert tables.peers({"A": jobs, "B": jobs}).endswith(
        "\n| 2,048 | 4.0 | 0.50 | 0.50 |\n| geometric mean |  | 2.00 | 2.00 |"
    )
    jobs = [{"step_seconds": s, "step_seconds_alone": 0.004, "ratio": s / 0.004} for s in (0.005, 0.009, 0.006)]
    assert tables.steps({"mlp": jobs}).endswith("\n| mlp | 1.50 |")


def test_beside_pytorch_its_fastest_eager_variant_counts():
    seconds = {"mpitrain": 0.002, "PyTorch": 0.006, "PyTorch, channels last": 0.004, "torch.compile": 0.001}
    jobs = [{"seconds": seconds, "ratio": 2.0, "flops": 1e8, "peak": 1e11}]
    assert tables.versus({"cnn": jobs}).splitlines()[2:] == [
        "| cnn | mpitrain | 2.00 | 50 % |  |",
        "| cnn | PyTorch, channels last | 4.00 | 25 % | **2.00** |",
        "| cnn | torch.compile | 1.00 | 100 % | 0.50 |",
    ]
