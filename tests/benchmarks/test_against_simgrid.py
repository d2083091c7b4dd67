"""Virtual ranks against SimGrid, with one port and with a port for each link; and the benchmark's table."""

import against_simgrid
import pytest
from against_simgrid import CASES, build, our_seconds, row, simgrid_seconds

pytestmark = pytest.mark.simgrid


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build(tmp_path_factory.mktemp("simgrid"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.title}, {case.network.ports}, {case.algorithm}")
def test_virtual_ranks_take_as_long_as_in_simgrid(case, program):
    """SimGrid adds 16 bytes to each message, which is 0.2 % of the shortest here."""
    ours, theirs = our_seconds(case), simgrid_seconds(case, program)
    if case.agrees:
        assert ours == pytest.approx(theirs, rel=0.003)
    else:
        assert theirs / 1.5 < ours < 1.5 * theirs
    assert row(case, ours, theirs) in against_simgrid.__doc__
