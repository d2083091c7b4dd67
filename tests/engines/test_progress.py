"""How works move while the program computes: what the environment may ask for, and what is taken by itself."""

import pytest
from refusals import refused

from mpitrain.engines.progress import mode_of


@pytest.mark.parametrize(
    ("asked", "several_nodes", "threads", "taken"),
    [
        (None, True, False, "layers"),
        ("", True, True, "thread"),
        ("auto", False, True, "layers"),
        ("thread", False, True, "thread"),
        ("layers", True, True, "layers"),
        ("none", True, True, "none"),
    ],
)
def test_a_thread_looks_after_works_that_cross_a_network(asked, several_nodes, threads, taken):
    environment = {} if asked is None else {"MPITRAIN_PROGRESS": asked}
    assert mode_of(environment, several_nodes, threads) == taken


@pytest.mark.parametrize(
    ("asked", "text"),
    [
        ("threads", "expected auto, layers, thread or none"),
        (
            "thread",
            "this MPI library lets one thread call it only (no MPI_THREAD_MULTIPLE): expected auto, layers or none",
        ),
    ],
)
def test_what_cannot_be(asked, text):
    assert refused(mode_of, {"MPITRAIN_PROGRESS": asked}, True, False) == f"MPITRAIN_PROGRESS={asked}: {text}"
