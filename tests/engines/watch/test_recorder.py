"""The files of recorded calls: one for each node, and those of earlier formats with one for each rank."""

import json
import os
import resource
import struct

import pytest

from mpitrain import virtual
from mpitrain.engines.watch.autopsy import read, stalls_in
from mpitrain.engines.watch.recorder import Recorder
from mpitrain.errors import UsageError


def write_format_11(folder, size):
    ring = struct.pack("<5q", 1 << 32, 1, 0, 10**9, 2 * 10**9).ljust(40_000, b"\0")
    for rank in range(size):
        who = json.dumps({"rank": rank, "size": size, "pid": 1, "host": "old"})
        lines = f'{who}\nline some line\nworld [0, 0]\nkind [[0, 0], "barrier", []]\nline a.py:{rank}\n'
        (folder / f"{rank}.calls").write_bytes(ring + (lines + 'stalled [3.0, "late"]\n' * (rank == 1)).encode())


def record(folder, size):
    def main(world):
        recorder = Recorder()
        recorder.keep(folder, world.rank, world.size, world)
        recorder.world((0, 0))
        struct.pack_into("<5q", recorder.memory, 39_960, recorder.kind((0, 0), "barrier", ()), world.rank, 0, 1, 2)
        if world.rank == world.size - 1:
            recorder.stalled("late")
        os.close(recorder._file)
        return world.node

    return set(virtual.run(main, size).results)


def test_format_11_is_read_whole_with_few_open_files(tmp_path):
    write_format_11(tmp_path, 100)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 4, limits[1]))
    try:
        flights = read(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert [str(flight.records[0].called) for flight in flights.values()] == [
        f"barrier() at a.py:{rank}" for rank in range(100)
    ]
    assert stalls_in(tmp_path) == [(3.0, "late")]


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_each_rank_is_found_in_the_file_of_its_node(tmp_path, size):
    nodes = record(tmp_path, size)
    assert len([*tmp_path.iterdir()]) == len(nodes)
    assert [flight.records[0].number for flight in read(tmp_path).values()] == list(range(size))
    assert [text for _, text in stalls_in(tmp_path)] == ["late"]


def test_files_of_an_earlier_job_are_not_mixed_in(tmp_path):
    write_format_11(tmp_path, 5)
    record(tmp_path, 3)
    assert [flight.size for flight in read(tmp_path).values()] == [3, 3, 3]


@pytest.mark.parametrize("damage", [lambda data: data[:30], lambda data: data[:9999], lambda data: data + b"7 line\n"])
def test_damage_is_one_line(tmp_path, damage):
    record(tmp_path, 1)
    (path,) = tmp_path.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(UsageError, match=r"node0.calls: damaged .*expected the recorded calls of a node"):
        read(tmp_path)
