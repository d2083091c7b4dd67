"""The scores that tests/gpu/test_accuracy.py records, from pytest's report."""

from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from mpitrain.errors import UsageError


def lines(report: Path) -> Iterator[str]:
    """Yield the lines of a table of scores, and of the tests' outcome. Raise `UsageError` unless all have passed."""
    suite = ElementTree.parse(report).getroot()[0] if report.exists() else None
    if suite is None or any(suite.attrib[outcome] != "0" for outcome in ("errors", "failures", "skipped")):
        raise UsageError(f"{report}: expected a report in which all tests have passed; run make test-gpu")
    yield "| ranks | options | held-out score |"
    yield "| ---: | --- | --- |"
    for name, value in sorted((one.attrib["name"], one.attrib["value"]) for one in suite.iter("property")):
        ranks, _, options = name.partition(" ")
        yield f"| {ranks} | {f'`{options}`' if options else 'none'} | {value} |"
    yield ""
    yield f"All {suite.attrib['tests']} tests of `make test-gpu` passed, in {float(suite.attrib['time']):.0f} s."
