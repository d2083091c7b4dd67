"""Watch over waits: a thread that sleeps, and speaks once this rank has waited in one call for long.

It wakes up ten times a second, and compares the counts of calls (`Tally`) with those it saw last; only where none has
changed does it look where the main thread is. The watches talk on a communicator of their own. One that has a reason
begins a survey (`watch/survey.py`), whose root judges (`watch/verdicts.py`), and tells one rank to print the report:

    this rank has waited for `warn` seconds, or for `abort`       the lowest rank that has waited so long reports
    the rank before it notes another call than this rank's        all ranks raise `CollectiveMismatch`
    its program has ended; or another has, and this rank waits    a rank that is awaited in vain reports, and leaves

The watches also carry a debugger's input from rank 0, and the question who reports an error (`watch/desk.py`).

One watch serves a whole process, since its main thread waits in one call at a time, whichever world's that is.

A rank whose program has ended goes on answering until all have ended; MPI_Finalize would wait for the others as well.
If it is awaited in vain, it leaves without MPI_Finalize, and the launcher ends all ranks.

Without MPI_THREAD_MULTIPLE the thread never calls MPI. The program's thread then carries its messages while it waits
in a call of ours. A rank that waits inside the MPI library hears nobody, and reports on itself.
"""

import math
import os
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from mpitrain.base.messages.rank_names import listed
from mpitrain.engines.execute import call_each
from mpitrain.engines.mpi.mailbox import Mailbox
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import LEAVING, LEAVING_ENDS_THE_JOB, MPI, before_finalize
from mpitrain.engines.progress import RANK_GPU
from mpitrain.engines.watch.autopsy import Flight
from mpitrain.engines.watch.debugger import RelayedKeyboard, take_breakpoints
from mpitrain.engines.watch.desk import DEBUGGING, DONE, FAILED, STEPS, Answer, Desk, Pause, Request
from mpitrain.engines.watch.endings import BEFORE_ABORT, FAULTS, IS_FIRST, say, say_last
from mpitrain.engines.watch.hang_report import (
    SILENT,
    SILENT_WITHOUT_THREADS,
    Ended,
    State,
    disagreement,
    report,
    trails_of,
)
from mpitrain.engines.watch.loops import RUNNING, LoopLeft, notice_to_send
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.engines.watch.signature import Signature, headline
from mpitrain.engines.watch.starting import Limits
from mpitrain.engines.watch.survey import Facts, Survey, SurveyMessage, by_rank, merged, stated_by
from mpitrain.engines.watch.tally import CLOSED, OPEN, Name, stamp
from mpitrain.engines.watch.verdicts import ABORT, LEAVE, SUSPICION, WARN, Judge, Speech, Verdict
from mpitrain.engines.watch.whereabouts import Waiting, place_of, waiting_of
from mpitrain.errors import CollectiveMismatch, UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.lifeline import tell
from mpitrain.launch.machine_faults import report_machine_fault
from mpitrain.launch.times import TIMES

LOOK = 0.1
"""Seconds between two looks."""

SUSPENDED = 5.0
"""Seconds without a look after which the job is taken to have been suspended: a wait then counts from zero again."""

AT_ONCE = 0.01
"""Seconds between two looks for messages while some are expected."""

STEP = 0.5
"""Seconds after which a survey bypasses a watch that does not answer."""


STOPPING = 1.0
"""Seconds until a wait that is in vain has been stopped, unless it is one inside the MPI library."""

ARRIVAL = 0.1
"""Seconds in which a rank goes on whose wait is over: the last message of a rank that has ended may just have come."""

TOGETHER = 1.0
"""Seconds by which a rank delays its answer if it is about to reach a limit: the report then counts it in."""

HOPELESS = 10
"""Under --survive, so many times the limit for stalls end a wait for a rank that lives, and may be merely slow."""


def watch(limits: Limits) -> None:
    """From now on this process is watched. Collective for all ranks of the job."""
    if MPI.COMM_WORLD.Get_size() == 1:
        return take_breakpoints()
    if _watches:
        _watches[0].limits = _watches[0].agreed(limits)
    else:
        _watches.append(Watch(limits))
        take_breakpoints(RelayedKeyboard(MPI.COMM_WORLD.rank, _watches[0].ask))
        IS_FIRST.append(_watches[0].is_first_to_fail)


QUIET = threading.Lock()
"""While somebody else holds it, the watch does not call MPI: Open MPI crashes if a thread does while another one waits
for a file."""

SERVICES: list[Callable[[float], None]] = []
"""Called whenever the watch carries its messages, with the seconds that this rank has waited in a call. They may call
MPI, but wait for no other rank."""


def _say_last(text: str) -> None:
    """`mpitrain autopsy` will say it again."""
    RECORDER.tell(text)
    say_last(text)


def _comparable(called: Signature) -> Signature:
    """Return a call without what differs from rank to rank by right."""
    return replace(called, exchanged=None, rank=0)


_watches: list["Watch"] = []  # the one of this process, once there is one


class Watch:
    """The watch of this process's calling thread. Collective to make, for all ranks of the job."""

    def __init__(self, limits: Limits):
        self._comm = MPI.COMM_WORLD.Dup()
        self.limits = self.agreed(limits)
        self._has_threads = self._comm.allreduce(MPI.Query_thread(), MPI.MIN) == MPI.THREAD_MULTIPLE
        self._rank, self._size = self._comm.rank, self._comm.size
        self._process, self._watched = os.getpid(), threading.get_ident()
        self._stamp, self._since = stamp(), math.inf  # from when on it has been seen in a call
        self._looked = time.monotonic()
        self._reported = self._over = self._is_stalled = False
        self._mailbox, self._carrying, self._carried = Mailbox(self._comm), threading.Lock(), -math.inf
        self._outbox: dict[tuple[int, object], object] = {}
        self._inbox: deque[tuple[int, Any]] = deque()
        patience, silent = (TIMES.survey, SILENT) if self._has_threads else (STEP, SILENT_WITHOUT_THREADS)
        self._survey = Survey(self._rank, self._size, lambda *message: self._send(*message), STEP, patience)
        self._judge = Judge(self._size, silent, only_deadlocks=current_attempt() is not None)
        self._noted = math.inf  # since when it has waited, if the next rank has a note of that
        self._note: Waiting | None = None  # the latest of the rank before
        self._left: LoopLeft | None = None  # the same
        self._stated: tuple[float, State] | None = None  # the last answer, and since when it had waited then
        self._judged: tuple[float, State] | None = None  # the last one that a verdict has taken into account
        self._some_ended = False
        self._stall: Waiting | None = None  # the last one that was reported
        self._quiet_until = self._patient_until = 0.0
        self._desk = Desk()  # only rank 0's is asked
        self._asking, self._requests, self._answer = threading.Lock(), 0, Answer(0, None)
        if not self._has_threads:
            WORKS.in_polls = self._carry_if_due
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._run, name="mpitrain watch", daemon=True)
        self._thread.start()
        before_finalize(self.end)

    def agreed(self, limits: Limits) -> Limits:
        """Those of rank 0. Collective."""
        return Limits(*self._comm.bcast(limits))

    def ask(self, request: Request, patience: float = math.inf) -> str | None:
        """Take a request to rank 0's desk, and return the answer; "" if none comes within `patience` seconds."""
        if self._over or os.getpid() != self._process:
            return None
        with self._asking:
            self._requests += 1
            self._send(request._replace(number=self._requests), 0)
            began, has_said = time.monotonic(), False
            while request.what not in (STEPS, DONE) and self._answer.number != self._requests:
                if self._has_threads or threading.get_ident() == self._watched:
                    self._carry()
                if (waited := time.monotonic() - began) > patience:
                    return ""
                if waited > SUSPENDED and not (has_said or DEBUGGING.is_set()):
                    say(f"mpitrain: rank {self._rank} is at a breakpoint, and waits until rank 0 passes on the input")
                    has_said = True
                time.sleep(AT_ONCE)
            return self._answer.text

    def is_first_to_fail(self, error: str) -> bool:
        """Return False if rank 0 knows of another rank with this `error`. If it is silent, or in doubt, return True."""
        if self._over or os.getpid() != self._process or self._asking.locked():
            return True
        return self.ask(Request(FAILED, str(zlib.crc32(error.encode(errors="replace")))), STOPPING) is not None

    def end(self) -> None:
        """At the end of the program, before MPI's: return once all ranks have come to theirs, or the job is to end."""
        if os.getpid() != self._process or MPI.Is_finalized():
            return
        self._over = True
        self._woken.set()
        self._thread.join()
        WORKS.in_polls = None
        self._stay()
        if not LEAVING.is_set():
            self._compare_last_calls()

    def _compare_last_calls(self) -> None:
        """End the job if ranks differ in the last calls of an open world: senders may have heard of nobody there."""
        own = [
            (name, last[0], _comparable(last[1]))
            for name, tally in OPEN.items()
            if (last_call := tally.last_call and tally.last_call()) and (last := last_call())
        ]
        by_call: dict[object, dict[Signature, Any]] = {}
        for (name, number, call), ranks in (self._comm.reduce(stated_by(self._rank, own), merged) or {}).items():
            by_call.setdefault((name, number), {})[call] = ranks
        for groups in by_call.values():
            if len({call.earlier for call in groups}) > 1:
                calls = by_rank(groups)
                _say_last("\n".join((f"mpitrain: {headline(calls, self._size)}", *listed(calls))))
                tell("failed")
                self._abort()

    def _run(self) -> None:
        while not self._woken.wait(AT_ONCE if self._expects_messages() else LOOK):
            if MPI.Is_finalized():
                return
            if not QUIET.acquire(blocking=False):
                continue
            try:
                RANK_GPU.select()
                for fault in filter(None, (find() for find in FAULTS)):
                    report_machine_fault(RuntimeError(fault))
                    _say_last(f"mpitrain: rank {self._rank} of {self._size}: {fault}")
                    self._abort()
                self._check_loop()
                waited = self._look()
                if self._judge.only_deadlocks and self._is_stalled != (waited >= TIMES.stalled):
                    self._is_stalled = not self._is_stalled
                    tell("waits" if self._is_stalled else "works")
                hears = self._has_threads or time.monotonic() < self._carried + STEP
                if hears:
                    self._talk(self._has_reason(waited))
                limit = self.limits.abort * (HOPELESS if self._judge.only_deadlocks else 1)
                if waited >= limit + (2 * self._survey.lifetime if hears else 0):
                    self._report_alone(ABORT, self.limits.abort)
                elif waited >= self.limits.warn and not (hears or self._reported):
                    self._report_alone(WARN, self.limits.warn)
            finally:
                QUIET.release()

    def _expects_messages(self) -> bool:
        return self._survey.is_busy(time.monotonic()) or self._desk.is_busy or self._asking.locked()

    def _check_loop(self) -> None:
        """End the job if this rank waits in a loop that the rank before has left."""
        left = None if DEBUGGING.is_set() else self._left
        if left and (loop := RUNNING.get(left.loop)) and loop.waits_in_vain(left, self._watched, 2 * self.limits.warn):
            tell("failed")
            _say_last(f"mpitrain: rank {(self._rank - 1) % self._size} of {self._size} {left.text}")
            self._abort()

    def _stay(self) -> None:
        """Answer until all ranks have ended, or until some wait for this one in vain."""
        all_ended, ended = self._comm.Ibarrier(), time.monotonic()
        while not all_ended.Test():
            WORKS.poll()  # others may still wait for what this rank has started
            if (seconds := time.monotonic() - ended) > ARRIVAL:  # mostly all ranks end at once, and none need be told
                self._talk(seconds > SUSPICION and not (self._judged and self._judged[1].over))
            if LEAVING.is_set():
                return
            time.sleep(AT_ONCE)
        while not self._mailbox.fall_silent():
            time.sleep(AT_ONCE / 10)

    # This rank

    def _look(self) -> float:
        """For how many seconds the main thread has been in one call."""
        now, latest = time.monotonic(), stamp()
        before, self._looked = self._looked, now
        if latest != self._stamp or now - before > SUSPENDED or DEBUGGING.is_set():
            self._stamp, self._since = latest, math.inf
            return 0.0
        if self._waiting() is None:
            self._since, self._reported = math.inf, False
            return 0.0
        if self._since == math.inf:
            self._since, self._reported = now, False
        return now - self._since

    def _waiting(self) -> Waiting | None:
        waiting = None if self._over else waiting_of(self._watched)
        return waiting and waiting._replace(called=waiting.called and _comparable(waiting.called))

    def _state(self) -> State:
        """Return what this rank does. Its time is rounded down to a limit, so that the states of ranks merge."""
        seconds, waiting, tallies = self._look(), self._waiting(), (OPEN | CLOSED).values()
        waited = max((limit for limit in (SUSPICION, *self.limits) if waiting and limit <= seconds), default=0.0)
        return State(
            waiting=waiting,
            place="" if waiting or self._over else place_of(self._watched),
            waited=waited,
            reported=self._reported and waited > 0,
            collectives=sum(tally.collectives for tally in tallies) + (waiting is not None and not waiting.counted),
            under_way=sum(tally.begun - tally.ended for tally in tallies),
            closed=not OPEN,
            over=self._over,
            by_thread=WORKS.looked_after or WORKS.need_mover(),
            differs=waited >= SUSPICION and bool(disagreement({0: self._note, 1: waiting}, 2)),
        )

    def _facts(self) -> Facts | None:
        """Return this rank's answer to a survey; None if it is about to reach a limit."""
        waited = self._look()
        if any(max(limit / 2, limit - TOGETHER) < waited < limit for limit in self.limits):
            return None
        state = self._state()
        self._stated = self._since, state
        facts: list[Hashable] = [state]
        with suppress(UsageError):  # damaged records are nothing that a job should end for
            facts += trails_of(Flight.of(RECORDER.content()))
        if self._over:
            facts += [Ended(name, self._rank - one.rank, one.collectives) for name, one in (OPEN | CLOSED).items()]
        return stated_by(self._rank, facts)

    def _has_reason(self, waited: float) -> bool:
        """Return True if this rank's wait calls for a survey. Send the next rank a note, once for each long wait."""
        if waited < min(SUSPICION, *self.limits) or (state := self._state()).waiting is None:
            return False
        waiting, stall = state.waiting, self._stall
        if state.waited >= SUSPICION and self._noted != self._since:
            self._noted = self._since
            self._send(waiting, (self._rank + 1) % self._size)
        if stall and waiting.world and waiting.peer is stall.peer is None:
            self._reported |= (waiting.world, waiting.number) == (stall.world, stall.number)
        judged = self._judged[1] if self._judged and self._judged[0] == self._since else None
        return (
            (state.waited >= self.limits.abort and time.monotonic() >= self._patient_until)
            or (state.waited >= self.limits.warn and not self._reported and time.monotonic() >= self._quiet_until)
            or (state.differs and not (judged and judged.differs))
            or (self._some_ended and not (judged and judged.waited and judged.waiting == waiting))
        )

    # The other ranks

    def _talk(self, has_reason: bool) -> None:
        """Take in what others say, and do this rank's part in a survey; begin one if there is a reason."""
        self._carry_if_allowed()
        if (notice := notice_to_send()) is not None:
            self._send(notice, (self._rank + 1) % self._size)
        now, has_news = time.monotonic(), bool(self._inbox)
        while self._inbox:
            peer, content = self._inbox.popleft()
            if isinstance(content, Waiting):
                self._note = content
            elif isinstance(content, LoopLeft):
                self._left = content
            elif isinstance(content, Request):
                self._desk.hear(peer, content, now)
            elif isinstance(content, Answer):
                self._answer = content
            elif isinstance(content, Pause):
                self._pause(content.is_on)
            elif isinstance(content, Speech):
                self._speak(content)
            elif (verdict := self._survey.receive(content, peer, now)) is not None:
                self._judge.in_doubt = False  # another rank is the root
                self._obey(verdict)
        if self._rank == 0:
            for rank, answer in self._desk.answers(now):
                self._send(answer, rank)
            self._pause(self._desk.is_busy)
        if (has_reason or self._judge.in_doubt) and not has_news:  # which may have settled the reason
            self._survey.begin(now)
        if (facts := self._survey.advance(now, self._facts)) is not None:
            verdict, speech = self._judge.judge(facts, self.limits)
            if speech is not None:
                self._send(speech, speech.rank)
            self._survey.announce(verdict)
            self._obey(verdict)
        self._carry_if_allowed()

    def _pause(self, is_on: bool) -> None:
        """Take note whether a rank is in the debugger, and tell the two ranks below this one."""
        if is_on != DEBUGGING.is_set():
            (DEBUGGING.set if is_on else DEBUGGING.clear)()
            for rank in range(2 * self._rank + 1, min(2 * self._rank + 3, self._size)):
                self._send(Pause(is_on), rank)

    def _obey(self, verdict: Verdict) -> None:
        self._some_ended |= verdict.some_ended
        if self._stated is not None and any(self._rank in part for part in verdict.heard):
            self._judged = since, state = self._stated
            self._reported |= verdict.stall is not None and since == self._since and state.waited >= self.limits.warn
        if verdict.stall is not None:  # ranks that reach the limit one after the other share the next survey
            self._stall, self._quiet_until = verdict.stall, time.monotonic() + self.limits.warn
            self._patient_until = time.monotonic() + self.limits.abort if self._judge.only_deadlocks else 0.0
        if verdict.mismatch is not None:
            self._stop(*verdict.mismatch)

    def _report_alone(self, then: str, seconds: float) -> None:
        if (state := self._state()).waited:
            self._speak(Speech(self._rank, then, report(self._rank, {self._rank: state}, self._size, seconds)))
            self._reported = True

    def _speak(self, speech: Speech) -> None:
        """Print a report. End the job if it says so, unless this rank's wait has ended meanwhile."""
        if speech.then == LEAVE:
            tell("failed")
            _say_last(speech.text)
            if not LEAVING_ENDS_THE_JOB:
                self._abort()
            LEAVING.set()
        elif speech.then == ABORT and self._look() >= self.limits.abort:
            _say_last(f"{speech.text}\nmpitrain: the job ends because stall-abort is {self.limits.abort:g} s")
            self._abort()
        elif speech.then == WARN:
            RECORDER.stalled(speech.text)
            say(speech.text)

    def _stop(self, text: str, speaker: int, world: Name | None) -> None:
        """Raise a mismatch in the main thread, now or when it next waits; end the job if that is inside MPI."""
        tell("failed")
        if (tally := OPEN.get(world)) is not None:
            tally.uncompared = 0  # now all know
        deadline = time.monotonic() + STEP
        while self._outbox and time.monotonic() < deadline:  # the main thread may have to carry the verdict on
            self._carry_if_allowed()
            time.sleep(AT_ONCE)
        WORKS.stopped = error = CollectiveMismatch(text, speaker == self._rank)
        deadline = time.monotonic() + STOPPING * (1 if error.first else 4)  # one text is enough
        while WORKS.stopped is not None and self._waiting() is not None:
            if time.monotonic() > deadline:
                _say_last(f"mpitrain: {text}")
                self._abort()
            time.sleep(AT_ONCE)

    def _send(self, content: object, rank: int) -> None:
        """Queue a message. It replaces one of its kind that is still queued for that rank."""
        if rank == self._rank:
            self._inbox.append((rank, content))
            return
        with self._carrying:
            self._outbox[rank, content.kind if isinstance(content, SurveyMessage) else type(content)] = content

    def _carry(self) -> None:
        """Receive messages, and send to the ranks that have read all earlier ones: none pile up at a frozen rank."""
        with self._carrying:
            self._carried = time.monotonic()
            self._inbox += self._mailbox.collect()
            for rank, kind in [route for route in self._outbox if not self._mailbox.has_unread(route[0])]:
                self._mailbox.post(self._outbox.pop((rank, kind)), rank)
        for serve in SERVICES:
            serve(max(self._carried - self._since, 0.0))

    def _carry_if_due(self) -> None:
        if time.monotonic() > self._carried + AT_ONCE:
            self._carry()

    def _carry_if_allowed(self) -> None:
        if self._may_call_mpi():
            self._carry()

    def _may_call_mpi(self) -> bool:
        return self._has_threads or threading.current_thread() is not self._thread

    def _abort(self) -> None:
        call_each(BEFORE_ABORT)
        if self._may_call_mpi():
            MPI.COMM_WORLD.Abort(1)
        os._exit(1)  # the launcher ends the job then
