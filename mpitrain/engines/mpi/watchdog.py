"""Watch over waits: a thread that sleeps, and speaks once this rank has waited in one call for long.

It wakes up ten times a second, and compares the counts of calls (`Tally`) with those it saw last; only where none has
changed does it look where the main thread is. Once that has waited for `warn` seconds, the watches of all ranks ask
each other, on a communicator of their own, what their ranks do. The lowest rank that waits speaks for all.

    rank 2's watch            rank 0's watch            rank 1's watch
    I wait: what do you?  ->  I wait too
                          ->                            I am at load.py:7
    a lower one waits         what do you? ...          I am at load.py:7
                              reports

One watch serves a whole process, since its main thread waits in one call at a time, whichever world's that is.

A rank whose program has ended goes on answering until all have ended; MPI_Finalize would wait for the others as well.
If they go on, rank 0 tells them how many collectives it has called in each world. Whoever is in a later one, or in a
message from or to it, waits in vain, and that is the end of the job:

    rank 2's watch            rank 0's watch            rank 1's watch
                              rank 1 has ended      <-  I have ended, after 3 collectives
    I wait in the fourth                            ->  what do you?
    I still do                                      ->  reports, and leaves without MPI_Finalize: the launcher ends all
"""

import math
import os
import threading
import time
from collections.abc import Mapping, Sequence

from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import LEAVING, LEAVING_ENDS_THE_JOB, MPI, before_finalize
from mpitrain.engines.watch.endings import BEFORE_ABORT, FAULTS, say, say_last
from mpitrain.engines.watch.hang_report import (
    State,
    disagreement,
    everyone,
    report,
    report_of_ended,
)
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.engines.watch.signature import Signature, headline
from mpitrain.engines.watch.starting import Limits
from mpitrain.engines.watch.tally import CLOSED, OPEN, Name, stamp
from mpitrain.engines.watch.whereabouts import Waiting, place_of, waiting_of
from mpitrain.errors import CollectiveMismatch
from mpitrain.rank_names import listed

QUESTION, ANSWER, ENDED, IN_VAIN, MISMATCH = 1, 2, 3, 4, 5
"""Tags: the number of a question, and whether calls are wanted; (that number, State); what ranks that have ended have
called; None; the text of an error, and who is to speak."""

LOOK = 0.1
"""Seconds between two looks."""

AT_ONCE = 0.01
"""Seconds between two looks for messages while some are expected."""

PATIENCE = 3.0
"""Seconds that another watch may take to answer."""

STOPPING = 1.0
"""Seconds until a wait that is in vain has been stopped, unless it is one inside the MPI library."""

SUSPICION = 1.0
"""Seconds of waiting in one call after which a rank asks whether others make another call."""

ARRIVAL = 0.1
"""Seconds in which a rank goes on whose wait is over: the last message of a rank that has ended may just have come."""

Ended = Mapping[Name | None, tuple[int, int]]
"""For each world of a rank that has ended: its rank there, and how many collectives it called."""


def watch(limits: Limits) -> None:
    """From now on this process is watched. Collective for all ranks of the job."""
    if MPI.COMM_WORLD.Get_size() == 1:
        return
    if _watches:
        _watches[0].limits = _watches[0].agreed(limits)
    else:
        _watches.append(Watch(limits))


QUIET = threading.Lock()
"""While somebody else holds it, the watch does not call MPI: Open MPI crashes if a thread does while another one waits
for a file."""


def _say_last(text: str) -> None:
    """`mpitrain autopsy` will say it again."""
    RECORDER.tell(text)
    say_last(text)


def waits_of(states: Mapping[int, State | None]) -> dict[int, Waiting | None]:
    return {rank: None if state is None else state.waiting for rank, state in states.items()}


_watches: list["Watch"] = []  # the one of this process, once there is one


class Watch:
    """The watch of this process's calling thread. Collective to make, for all ranks of the job."""

    def __init__(self, limits: Limits):
        self._comm = MPI.COMM_WORLD.Dup()
        self.limits = self.agreed(limits)
        self._talks = self._comm.allreduce(MPI.Query_thread(), MPI.MIN) == MPI.THREAD_MULTIPLE
        self._rank, self._size = self._comm.rank, self._comm.size
        self._others = [rank for rank in range(self._size) if rank != self._rank]
        self._process, self._watched = os.getpid(), threading.get_ident()
        self._stamp, self._since = stamp(), math.inf  # from when on it has been seen in a call
        self._reported = self._over = self._awaited = False
        self._suspicious = math.inf  # since when it has waited, if it has asked why
        self._ended: dict[int, Ended] = {}
        self._questions = 0
        self._answers: dict[int, State] = {}
        self._sent: list[MPI.Request] = []
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._run, name="mpitrain watch", daemon=True)
        self._thread.start()
        before_finalize(self.end)

    def agreed(self, limits: Limits) -> Limits:
        """Those of rank 0. Collective."""
        return Limits(*self._comm.bcast(limits))

    def end(self) -> None:
        """At the end of the program, before MPI's: return once all ranks have come to theirs, or the job is to end."""
        if os.getpid() != self._process or MPI.Is_finalized():
            return
        self._over = True
        self._woken.set()
        self._thread.join()
        if not LEAVING.is_set():
            self._compare_last_calls()

    def _compare_last_calls(self) -> None:
        """End the job if ranks differ in the last calls of an open world: senders may have heard of nobody there."""
        own = {}
        for name, tally in OPEN.items():
            if (last_call := tally.last_call and tally.last_call()) and (last := last_call()):
                own[name, last[0]] = last[1]
        by_call: dict[object, dict[int, Signature]] = {}
        for rank, calls in enumerate(self._comm.gather(own) or ()):
            for key, call in calls.items():
                by_call.setdefault(key, {})[rank] = call
        for calls in by_call.values():
            if len({call.earlier for call in calls.values()}) > 1:
                _say_last("\n".join((f"mpitrain: {headline(calls, self._size)}", *listed(calls))))
                self._abort()

    def _run(self) -> None:
        in_vain: tuple[int, ...] = ()
        said = None
        while not self._woken.wait(AT_ONCE if in_vain else LOOK) and not MPI.Is_finalized():
            if not QUIET.acquire(blocking=False):
                continue
            try:
                for fault in filter(None, (find() for find in FAULTS)):
                    _say_last(f"mpitrain: rank {self._rank} of {self._size}: {fault}")
                    self._abort()
                waited = self._look()
                self._answer()
                in_vain = self._in_vain()
                if in_vain and said != (self._since, in_vain[0]):  # once for each wait
                    said = self._since, in_vain[0]
                    self._send(None, in_vain[0], IN_VAIN)
                if waited >= SUSPICION and self._suspicious != self._since:
                    self._suspicious = self._since  # once for each wait
                    self._compare()
                if waited >= self.limits.abort or (waited >= self.limits.warn and not self._reported):
                    self._stalled(waited)
            finally:
                QUIET.release()
        if self._over and self._talks:
            self._stay()

    def _compare(self) -> None:
        """Raise an error on all ranks if those that wait in one call have called different things: it will never end.

        Each rank asks the next one only, and the first pair that differs speaks for all.
        """
        pair = self._rank, (self._rank + 1) % self._size
        if not self._talks or not disagreement(waits_of(self._ask(pair, PATIENCE)), self._size):
            return
        waits = waits_of(states := self._ask(range(self._size), PATIENCE))
        differ = (
            rank
            for rank in range(self._size)
            if disagreement({each: waits[each] for each in (rank, (rank + 1) % self._size)}, self._size)
        )
        if next(differ, None) == self._rank:
            text = f"{disagreement(waits, self._size)}\n{everyone(states)}"
            speaker = min(rank for rank, waiting in waits.items() if waiting is not None)
            own = waits[self._rank]
            told = text, speaker, None if own is None else own.world
            for rank in self._others:
                self._send(told, rank, MISMATCH)
            self._stop(*told)

    def _stop(self, text: str, speaker: int, world: Name | None) -> None:
        """Raise a mismatch in the main thread, now or when it next waits; end the job if that is inside MPI."""
        if (tally := OPEN.get(world)) is not None:
            tally.uncompared = 0  # now all know
        WORKS.stopped = error = CollectiveMismatch(text, speaker == self._rank)
        deadline = time.monotonic() + STOPPING * (1 if error.first else 4)  # one text is enough
        while WORKS.stopped is not None and self._waiting() is not None:
            if time.monotonic() > deadline:
                _say_last(f"mpitrain: {text}")
                self._abort()
            time.sleep(AT_ONCE)

    def _stay(self) -> None:
        """Answer until all ranks have ended, or until some wait for this one in vain."""
        all_ended, patience = self._comm.Ibarrier(), time.monotonic() + 5 * AT_ONCE
        while not all_ended.Test():
            WORKS.poll()  # others may still wait for what this rank has started
            self._answer()
            if time.monotonic() > patience:  # mostly all ranks end at once, and none need be told
                patience = math.inf
                called = {name: (tally.rank, tally.collectives) for name, tally in (OPEN | CLOSED).items()}
                self._send({self._rank: called}, 0, ENDED)
            if self._awaited and self._ends_the_job():
                return
            time.sleep(AT_ONCE)
        self._answer()

    def _ends_the_job(self) -> bool:
        """Report, and end the job, if others wait for this rank; of several that have ended the lowest does so."""
        for pause in (ARRIVAL, 0):
            states = self._ask(range(self._size), 5 * LOOK, calls=True)
            awaited = [rank for state in states.values() if state is not None for rank in state.in_vain]
            if min(awaited, default=None) != self._rank:
                self._awaited = None in states.values()  # it may say so later
                return False
            time.sleep(pause)
        _say_last(report_of_ended(self._rank, states, self._size))
        if not LEAVING_ENDS_THE_JOB:
            self._abort()
        LEAVING.set()
        return True

    def _in_vain(self) -> tuple[int, ...]:
        """The ranks that the main thread waits for although they have ended, the lowest first."""
        waiting = self._waiting() if self._ended else None
        if waiting is None:
            return ()
        found = []
        for rank, called in sorted(self._ended.items()):
            there, collectives = called.get(waiting.world, (None, math.inf))
            if collectives < waiting.number if waiting.peer is None else there == waiting.peer:
                found.append(rank)
        return tuple(found)

    def _look(self) -> float:
        """For how many seconds the main thread has been in one call."""
        now, latest = time.monotonic(), stamp()
        if latest != self._stamp:
            self._stamp, self._since = latest, math.inf
            return 0.0
        if self._waiting() is None:
            self._since, self._reported = math.inf, False
            return 0.0
        if self._since == math.inf:
            self._since, self._reported = now, False
        return now - self._since

    def _waiting(self) -> Waiting | None:
        return None if self._over else waiting_of(self._watched)

    def _state(self, calls: bool = False) -> State:
        waited, waiting, tallies = self._look(), self._waiting(), (OPEN | CLOSED).values()
        collectives = sum(tally.collectives for tally in tallies) + (waiting is not None and not waiting.counted)
        under_way = sum(tally.begun - tally.ended for tally in tallies)
        return State(
            waiting, place_of(self._watched), waited, self._reported, collectives, under_way, not OPEN, self._over,
            WORKS.looked_after or WORKS.need_mover(), self._in_vain(), RECORDER.content() if calls else b"",
        )  # fmt: skip

    def _stalled(self, waited: float) -> None:
        """Report, unless another rank does or has done so; and end the job if it is time."""
        states = self._ask(range(self._size), PATIENCE, calls=True) if self._talks else {self._rank: self._state()}
        own = states[self._rank]
        ending = waited >= self.limits.abort
        if own is None or own.waiting is None or own.waited < waited:
            return  # it went on meanwhile
        waiting = {
            rank: state
            for rank, state in states.items()
            if state is not None and state.waiting is not None and 2 * state.waited >= waited
        }
        late = waited >= self.limits.abort + 4 * PATIENCE  # the lower rank should have ended the job by now
        if not ending and any(state.reported for state in waiting.values()):
            self._reported = True
            return
        if min(waiting) < self._rank and not (ending and late):
            return  # that one will speak
        if ending:
            text = report(self._rank, states, self._size, self.limits.abort)
            _say_last(f"{text}\nmpitrain: the job ends because stall-abort is {self.limits.abort:g} s")
            self._abort()
        text = report(self._rank, states, self._size, self.limits.warn)
        RECORDER.stalled(text)
        say(text)
        self._reported = True

    def _ask(self, ranks: Sequence[int], patience: float, calls: bool = False) -> dict[int, State | None]:
        """Their states, with their last calls if wanted; None for those that do not answer within so many seconds."""
        self._questions += 1
        self._answers = {}
        others = [rank for rank in ranks if rank != self._rank]
        for rank in others:
            self._send((self._questions, calls), rank, QUESTION)
        deadline = time.monotonic() + patience
        while len(self._answers) < len(others) and time.monotonic() < deadline:
            self._answer()
            time.sleep(AT_ONCE)
        return {rank: self._state(calls) if rank == self._rank else self._answers.get(rank) for rank in ranks}

    def _answer(self) -> None:
        """Answer all questions that have come, and take in what others say."""
        if not self._talks:
            return
        status, ended, mismatch = MPI.Status(), dict[int, Ended](), None
        while (message := self._comm.improbe(status=status)) is not None:
            content, rank, tag = message.recv(), status.Get_source(), status.Get_tag()
            if tag == QUESTION:
                self._send((content[0], self._state(content[1])), rank, ANSWER)
            elif tag == ANSWER and content[0] == self._questions:
                self._answers[rank] = content[1]
            elif tag == ENDED:
                ended |= content
            elif tag == IN_VAIN:
                self._awaited = True
            elif tag == MISMATCH:
                mismatch = content
        self._ended |= ended
        if ended and self._rank == 0:  # in a large job, not every rank should have to talk to every other
            for rank in self._others:
                if rank not in self._ended:
                    self._send(ended, rank, ENDED)
        self._sent = [request for request in self._sent if not request.Test()]
        if mismatch is not None:
            self._stop(*mismatch)

    def _send(self, content: object, rank: int, tag: int) -> None:
        self._sent.append(self._comm.isend(content, rank, tag))

    def _abort(self) -> None:
        for prepare in BEFORE_ABORT:
            prepare()
        if self._talks:
            MPI.COMM_WORLD.Abort(1)
        os._exit(1)  # the launcher ends the job then
