"""MSCCL's XML in and out, against GPUs that run a file as MSCCL does (`msccl_programs`)."""

import re
from random import Random
from xml.etree import ElementTree

import pytest
from msccl_programs import COLLECTIVES, random_file, runs_right
from written import written

from mpitrain.analysis import card
from mpitrain.analysis.prove import prove, proved
from mpitrain.analysis.sum_tree import sum_tree
from mpitrain.collectives import chain, direct, pairwise, ring
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.collectives.formats import msccl_order
from mpitrain.collectives.formats.msccl_export import to_msccl
from mpitrain.collectives.formats.msccl_import import from_msccl
from mpitrain.collectives.steps import OUTPUT, SCRATCH, Combine, Copy, Move, Send, Step, chunk_count
from mpitrain.errors import ScheduleError

EXPRESSED = [a for name, family in CATALOGUE.items() if name not in ("barrier", "gossip") for a in family.values()]
THOROUGH = pytest.mark.thorough


def read(text):
    return from_msccl(text.encode(), "a.xml")


def unmarked(text):
    return re.sub(r' round="\d+" message="\d+"', "", text)


def messages(schedule):
    return [
        [
            [[(message[0].peer, chunk_count(message)) for message in part] for part in (step.outgoing, step.incoming)]
            for step in program
            if step.send or step.recv
        ]
        for program in schedule.programs
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("size", [3, *(pytest.param(size, marks=THOROUGH) for size in (1, 2, 5, 8, 12))])
def test_every_algorithm_survives_the_round_trip(size):
    for algorithm in EXPRESSED:
        schedule = algorithm.schedules(size)[size // 2 if algorithm.rooted else 0]
        text = to_msccl(schedule).text
        assert runs_right(text, algorithm.collective, schedule.root, size, buffered=False), schedule
        again = read(text).schedule
        assert (again.algorithm.collective, again.root) == (algorithm.collective, schedule.root)
        assert messages(again) == messages(schedule), schedule
        assert card.costs(prove(again)) == card.costs(prove(schedule)), schedule
        prove(read(unmarked(text)).schedule)


IN_RCCL = ("reduce", "broadcast", "allreduce", "reducescatter", "allgather", "gather", "scatter", "alltoall")
"""The collectives of RCCL's src/misc/msccl/msccl_parser.cc, but for send, recv and alltoallv."""


@pytest.mark.parametrize("collective", [*COLLECTIVES, "scan"])
def test_a_file_has_what_the_reader_of_rccl_asks_for(collective):
    text, beyond_runtime = to_msccl(next(a for a in EXPRESSED if a.collective == collective).schedules(3)[0])
    algo = ElementTree.fromstring(text).attrib
    assert int(algo["inplace"]) + int(algo["outofplace"]) == 1 and int(algo["minBytes"]) < int(algo["maxBytes"])
    assert len(algo) <= 16 and (algo["coll"] in IN_RCCL) == (not beyond_runtime) == (collective != "scan")


@pytest.mark.parametrize("collective", ["gather", "scatter"])
def test_both_dialects_of_a_gather_and_a_scatter_are_read(collective):
    """RCCL divides the count of one rank by nchunksperloop; msccl-tools writes the chunks of all."""
    schedule = find(collective, "binomial_tree").schedule(3)
    text = to_msccl(schedule).text
    assert f'nchunksperloop="1" ngpus="3" coll="{collective}"' in text
    older = text.replace('loop="1"', 'loop="3"').replace(f'coll="{collective}"', 'coll="custom"')
    assert messages(read(text).schedule) == messages(read(older).schedule) == messages(schedule)


@pytest.mark.parametrize("name", ["reducescatter", "reduce_scatter"])
def test_both_names_of_a_reduce_scatter_are_read(name):
    text = re.sub(r'coll="\w+"', f'coll="{name}"', to_msccl(ring.reduce_scatter.schedule(3)).text)
    assert read(text).collective == "reduce_scatter"


def test_sums_keep_their_order():
    for name in ("recursive_doubling", "halving_doubling", "binomial_tree"):
        algorithm = find("allreduce", name)
        tree = sum_tree(algorithm, 6)
        assert tree is not None and sum_tree(read(to_msccl(algorithm.schedule(6)).text).algorithm, 6) == tree


def test_the_order_of_steps_is_in_the_dependencies_too():
    """So a pairwise exchange does not become a linear one on GPUs."""
    for algorithm, steps in ((ring.allreduce, 8), (pairwise.alltoall, 4), (direct.allgather, 1)):
        assert card.costs(prove(read(unmarked(to_msccl(algorithm.schedule(5)).text)).schedule))["steps"] == steps


def test_local_actions_may_overlap():
    shift = [Move(OUTPUT[0], SCRATCH[0]), Move(OUTPUT[0], SCRATCH[1]), Move(SCRATCH[0:2], SCRATCH[1:3])]
    steps = [Step(local=shift), Step(recv=[Copy(1, 0)], local=[Combine(SCRATCH[2], OUTPUT[0])])]
    text = to_msccl(written("reduce", steps, [Step(send=[Send(0, 0)])])).text
    assert runs_right(text, "reduce") and prove(read(text).schedule).roundings == 1


@THOROUGH
def test_files_keep_the_limits_of_the_runtime_or_say_which_they_exceed():
    """Those of MSCCL's src/include/msccl.h."""
    at_once = written(
        "bcast", [Step(send=[Send(1, range(200))])], [Step(recv=[Copy(0, range(200))])], chunks=lambda _: 200
    )
    long = to_msccl(at_once)
    assert max(map(int, re.findall(r'cnt="(\d+)"', long.text))) == 71 and not long.beyond_runtime
    assert read(long.text).programs == at_once.programs
    for gpu in ElementTree.fromstring(to_msccl(direct.allgather.schedule(35)).text):
        for end in ("send", "recv"):
            assert sum(tb.get(end) != "-1" and tb.get("chan") == "0" for tb in gpu) <= 32
    assert to_msccl(chain.bcast.schedule(2, segments=258)).beyond_runtime == [
        "it has 258 steps in a thread block, and MSCCL takes 256"
    ]
    assert to_msccl(chain.bcast.schedule(2, segments=65)).beyond_runtime == [
        "it has 65 steps in a thread block, and the MSCCL in RCCL takes 64"
    ]


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 12), marks=THOROUGH)], ids=str)
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_right_files_are_proved(collective, seeds):
    for seed in seeds:
        for size in (2, 3, 5):
            text, root = random_file(collective, size, seed)
            assert runs_right(text, collective, root, seed)
            table = read(text)
            assert table.collective == collective and table.root == (root if table.algorithm.rooted else 0)
            prove(table.schedule)
            assert runs_right(to_msccl(table.schedule).text, collective, table.root, seed, buffered=False)


@THOROUGH
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_changed_file_that_is_proved_runs_right(collective):
    """One number or word is changed. That is often harmless, and often a race that shows in few orders only."""
    words = {"type": ("s", "r", "rcs", "rrs", "rrc", "rrcs", "cpy", "re", "nop"), "srcbuf": "ios", "dstbuf": "ios"}
    accepted = 0
    for seed in range(200):
        chance, (text, root) = Random(seed), random_file(collective, 3, seed % 10)
        found = chance.choice([*re.finditer(r'(type|...buf|...off|cnt|depid|deps|hasdep|inplace)="([^"]*)"', text)])
        value = chance.choice(words.get(found[1], (-1, -1, 0, 1, 2, 3)))
        text = f"{text[: found.start(2)]}{value}{text[found.end(2) :]}"
        try:
            prove(read(text).schedule)
        except ScheduleError:
            continue
        accepted += 1
        assert all(runs_right(text, collective, root, order) for order in range(5)), seed
    assert 20 < accepted < 180


SWAP = """\
<algo name="swap" proto="Simple" nchannels="1" nchunksperloop="1" ngpus="2" coll="allreduce" inplace="1">
 <gpu id="0" i_chunks="1" o_chunks="0" s_chunks="1">
  <tb id="0" send="1" recv="1" chan="0">
   <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="s" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0"/>
   <step s="1" type="r" srcbuf="i" srcoff="0" dstbuf="s" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1"/>
  </tb>
  <tb id="1" send="-1" recv="-1" chan="0">
   <step s="0" type="re" srcbuf="s" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="0" deps="1" hasdep="1"/>
  </tb>
 </gpu>
 <gpu id="1" i_chunks="1" o_chunks="0" s_chunks="0">
  <tb id="0" send="0" recv="0" chan="0">
   <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="s" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0"/>
   <step s="1" type="rrc" srcbuf="i" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0"/>
  </tb>
 </gpu>
</algo>
"""
"""Both GPUs send before they receive, as files of msccl-tools do."""


def test_a_send_need_not_wait_for_its_receiver():
    assert card.costs(prove(read(SWAP).schedule)) == {"steps": 1, "bytes": 1, "roundings": 1}


def test_a_table_is_for_its_own_size_and_root():
    with pytest.raises(ScheduleError, match=r"^a.xml is for 2 ranks only: found 5000$"):
        proved(read(SWAP).algorithm, 5000)
    with pytest.raises(ScheduleError, match=r": a.xml is for root 2 only: found root 1$"):
        proved(read(to_msccl(direct.bcast.schedule(3, root=2)).text).algorithm, 3, 1)


FAULTS = [
    (1, "<algo", '<!DOCTYPE a [<!ENTITY b "bb">]><algo', ":1: a DOCTYPE, which can define entities: expected <algo>"),
    (1, "<algo", '<?xml version="1.0" encoding="x"?><algo', ":1: its encoding is not known: expected UTF-8"),
    (1, "swap", "&b;", ":1: undefined entity: expected the XML of MSCCL"),
    (1, "<algo", "<svg", ':1: element "svg": expected <algo>'),
    (1, 'ngpus="2"', f'ngpus="{"9" * 5000}"', f':1: ngpus="{"9" * 30}...": expected a whole number from 1 to 1024'),
    (1, 'ngpus="2"', 'ngpus="3"', ': no <gpu id="2">: expected one for each of ngpus="3"'),
    (1, 'loop="1"', 'loop="99999"', ':1: nchunksperloop="99999": expected a whole number from 1 to 32767'),
    (1, "allreduce", "allgather", ':1: nchunksperloop="1": expected a multiple of ngpus="2" in allgather'),
    (1, "allreduce", "all&#10;reduce", r':1: coll="all\nreduce": expected one of allreduce, allgather, '),
    (1, "allreduce", "custom", ': coll="custom" does not say what to prove: expected the name of a collective, '),
    (1, "allreduce", "broadcast", ': the root of this bcast is not clear: expected root="..." in <algo>'),
    (1, '"allreduce"', '"broadcast" root="0"', ":13: step 0 of tb 0 of gpu 1 reads a chunk that may hold nothing yet"),
    (1, 'inplace="1"', 'inplace="0"', ":2: gpu 0 ends with nothing in chunk 0 of its output: expected the data of "),
    (1, 'inplace="1"', "", ':1: <algo> has no inplace: expected inplace="..."'),
    (2, 'i_chunks="1"', 'i_chunks="2"', ':2: i_chunks="2": expected 1 in allreduce with nchunksperloop="1"'),
    (3, 'send="1"', 'send="0"', ":3: tb 0 has its own gpu 0 as a peer: expected another, or -1"),
    (3, 'send="1"', 'send="-1"', ':4: type="s" in a tb with send="-1": expected a peer there'),
    (3, 'chan="0"', 'chan="1"', ":4: on channel 1, gpu 0 sends to gpu 1 in 1 of its steps, and gpu 1 receives in 0"),
    (4, 'srcoff="0"', 'srcoff="1"', ":4: step 0 of tb 0 of gpu 0 uses chunk 1 of buffer i, which has 1: expected a "),
    (4, 'srcoff="0"', 'srcoff="-1"', ':4: srcoff="-1": expected a whole number from 0 to 32767'),
    (4, 'cnt="1"', 'cnt="2"', ':14: cnt="1": expected 2, as its sender has in line 4'),
    (4, '"-1" deps="-1"', '"1" deps="0"',
     ":4: step 0 of tb 0 of gpu 0 waits for itself, through the lines 4 -> 8 -> 5 -> 4"),
    (5, 's="1"', 's="0"', ':5: s="0": expected 1'),
    (5, 'hasdep="1"', 'hasdep="0"', ":8: step 0 of tb 1 of gpu 0 waits for step 1 of tb 0, which never tells that it"),
    (7, 'id="1"', 'id="0"', ':7: a second <tb id="0"> in gpu 0: expected each once'),
    (8, 'deps="1"', 'deps="2"', ":8: step 0 of tb 1 of gpu 0 waits for step 2 of tb 0, which is not there"),
    (8, 'depid="0"', 'depid="-1"', ":8: step 0 of tb 1 of gpu 0 reads a chunk that may hold nothing yet"),
    (8, '"s" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="0"',
     '"i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="-1"',
     ":8: a race: step 0 of tb 1 of gpu 0 and step 0 of tb 0 (line 4) use the same chunk in any order"),
    (8, '"re"', '"cpy"', ":5, 2 ranks, at the end: rank 0's chunk 0 lacks the data of rank 0"),
    (8, '"re"', '"ra"', ':8: type="ra": expected one of s, r, rcs, rrs, rrc, rrcs, cpy, re, nop'),
    (8, "/>", "><step/></step>", ':8: element "step": expected none inside <step>'),
    (11, 'id="1"', 'id="0"', ':11: a second <gpu id="0">: expected each once'),
    (17, "</algo>", "", ":18: no element found: expected the XML of MSCCL"),
]  # fmt: skip


@pytest.mark.parametrize(("line", "old", "new", "fault"), FAULTS, ids=range(len(FAULTS)))
def test_a_damaged_file_gets_one_line(line, old, new, fault):
    lines = SWAP.splitlines(keepends=True)
    lines[line - 1] = lines[line - 1].replace(old, new, 1)
    with pytest.raises(ScheduleError) as error:
        prove(read("".join(lines)).schedule)
    assert str(error.value).startswith(f"a.xml{fault}") and "\n" not in str(error.value)


def test_a_short_file_cannot_ask_for_endless_work(monkeypatch):
    copy = 'type="cpy" srcbuf="i" srcoff="0" dstbuf="s" dstoff="0" cnt="32767" depid="-1" deps="-1" hasdep="0"'
    steps = "".join(f'<step s="{number}" {copy}/>' for number in range(1, 100))
    with pytest.raises(ScheduleError, match="its steps handle more than 2,097,152 chunks, too many to prove"):
        read(SWAP.replace("</tb>\n </gpu>", f"{steps}</tb></gpu>", 1))
    monkeypatch.setattr(msccl_order, "SEARCH_STEPS", 0)
    with pytest.raises(ScheduleError, match=r"a.xml:8: it takes too long to find out if step 0 of tb 1 of gpu 0 foll"):
        read(SWAP)


def test_marks_that_contradict_the_file_are_refused():
    text = to_msccl(ring.allreduce.schedule(3)).text
    with pytest.raises(ScheduleError, match="round and message contradict the order of the steps: remove these"):
        read(text.replace('round="2"', 'round="1"', 1))
