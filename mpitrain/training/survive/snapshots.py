"""Snapshots: checkpoints whose files are in the memory of the hosts, each on its rank's host and on one other.

    rank ---its file---> keeper of its host ---a copy---> keeper of another host          launch/survive/keeper.py
    rank 0 ---the manifest, once all copies are there---> hub, in `mpitrain run`          launch/survive/hub.py

Files, manifest and loader are those of checkpoint.py; constant frozen weights stay in the run's folder. A keeper drops
a snapshot only when a later one has its manifest and yet another one begins. So it holds two.

When a job ends, `run` lets the keepers write the newest snapshot to the disk, and adds the manifest.
"""

import json
import os
import select
import signal
import socket
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.access import barriers_before, restrict
from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import TREE, first_text, from_rank_0, gathered_values, text_of
from mpitrain.engines.watch.endings import say_last
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.handshake import Address
from mpitrain.launch.survive.hub import Hub, keepers_of, read_note, write_note
from mpitrain.launch.survive.keeper import KeeperConnection, Name
from mpitrain.launch.times import TIMES
from mpitrain.training.store.backlog import Backlog
from mpitrain.training.store.checkpoint import (
    Checkpoint,
    Manifests,
    Origin,
    Written,
    checkpoint_of,
    file_content,
    gather_written,
    newest,
    remove_checkpoint,
    seal,
)
from mpitrain.training.store.damage import Damaged
from mpitrain.training.store.rank_files import AHEAD, RankFile, RankFiles, file_name
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import Work, World

NEWEST = "snapshot"
"""The hub's note on a run that has the manifest of its newest snapshot."""

NOT_ITS_FOLDER = "the metrics up to its step are gone; expected a folder that is not cleared while its job runs"

CONNECTED = 8
"""The most keepers to which a reader stays connected."""


class Keepers:
    """A reader's connections to the keepers at some `addresses`; None for those that are gone."""

    def __init__(self, attempt: Attempt, addresses: Sequence[Address | None]):
        self._key, self._addresses = attempt.key, list(addresses)
        self._connections: dict[int, KeeperConnection] = {}
        self._lock = threading.Lock()

    def get(self, keeper: int, name: Name, span: range, checksum: int) -> bytearray | None:
        """Return a range of a file; None if that keeper is gone, or does not have the file whole."""
        with self._lock:
            if (address := self._addresses[keeper]) is None:
                return None
            try:
                if keeper not in self._connections:
                    if len(self._connections) == CONNECTED:
                        self._connections.pop(next(iter(self._connections))).close()
                    self._connections[keeper] = KeeperConnection.to(address, self._key)
                return self._connections[keeper].get(name, span.start, span.stop, checksum)
            except OSError:
                self._addresses[keeper] = None
                return None

    def __del__(self) -> None:
        for connection in self._connections.values():
            connection.close()


class KeptRankFile(RankFile):
    """A rank's file, which some `keepers` have under a `name`: its `homes`."""

    def __init__(self, file: RankFile, name: Name, keepers: Keepers, homes: Sequence[int]):
        super().__init__(file.path, file.nbytes, file.checksum)
        self._name, self._keepers, self._homes = name, keepers, homes

    def _fetch(self, span: range) -> bytearray | None:
        found = (self._keepers.get(home, self._name, span, self.checksum) for home in self._homes)
        return next((content for content in found if content is not None), None)

    def verify(self, keep: bool = True) -> None:
        if self._fetch(range(0)) is None:
            raise Damaged(f"no host that is left has the part of rank {self._name.part}")

    def _bytes(self, start: int, stop: int) -> np.ndarray:
        at, ahead = self._ahead
        if at <= start and stop <= at + len(ahead):
            return ahead[start - at : stop - at]
        if (content := self._fetch(range(start, max(stop, start + AHEAD // 16)))) is None:
            say_last(f"mpitrain: the hosts that had the part of rank {self._name.part} in the snapshot are gone")
            os.kill(os.getpid(), signal.SIGKILL)  # no error of the program: `run` starts the ranks again
            raise SystemExit
        found = np.frombuffer(content, np.uint8)
        self._ahead = (start, found) if len(found) > stop - start else self._ahead
        return found[: stop - start]


class KeptRankFiles(RankFiles):
    """The files of a snapshot, as for `RankFiles`. The keepers have those of the first folder.

    `name` is theirs, but for the rank. `homes` has a row of keepers for each rank.
    """

    def __init__(self, name: Name, keepers: Keepers, homes: np.ndarray, folders: Sequence[Path], table: np.ndarray):
        super().__init__(folders, table)
        self._name, self._keepers, self._homes = name, keepers, homes

    def _file(self, number: int) -> RankFile:
        folder, rank = self.table[number, :2].tolist()
        file, name = super()._file(number), self._name._replace(part=str(rank))
        return file if folder else KeptRankFile(file, name, self._keepers, self._homes[rank].tolist())


def name_of(run: RunFolder) -> str:
    """Return the name by which keepers and the hub know a run."""
    return os.path.abspath(run.path)


def homes_of(hostnames: Sequence[str], keepers: Sequence[tuple[Address, bool]]) -> list[tuple[int, int]]:
    """Return two `keepers` for each rank, given its hostname: that of its host, and one of another host, if any.

    Keepers come with whether their hosts have ranks; those are preferred. The other host is half way around their
    list, since neighbours often share a power supply.
    """
    ring = [number for number, (_, has_ranks) in enumerate(keepers) if has_ranks]
    ring = ring if len(ring) > 1 else list(range(len(keepers)))
    places = {keepers[number][0].hostname: place for place, number in enumerate(ring)}
    own = (places.get(hostname, rank % len(ring)) for rank, hostname in enumerate(hostnames))
    return [(ring[place], ring[(place + len(ring) // 2) % len(ring)]) for place in own]


class SnapshotWriter:
    """Takes the snapshots of a `run`, one at a time. `manifests` describe them.

    A snapshot that fails is no error: the earlier one stays, and `run` finds the host that was the cause.
    """

    def __init__(self, world: World, attempt: Attempt, run: RunFolder, manifests: Manifests):
        self.world, self._attempt, self._run, self._manifests = world, attempt, run, manifests
        self._kept = from_rank_0(world, lambda: (_newest_note(attempt, run) or {}).get("name", ""))
        self._count = 0
        self._keepers: list[Address] = []  # this and the next on rank 0
        self._homes: list[tuple[int, int]] = []
        self._own: list[Address] = []  # the keepers of this rank
        self._connection: KeeperConnection | None = None
        self._syncing: Work
        self._logged = Backlog()  # the run's, when the latest snapshot began
        self._taking: tuple[Origin, Name, Written, str] | None = None  # the last is its fault

    @property
    def is_taking(self) -> bool:
        """Whether a snapshot has begun, and has not been finished."""
        return self._taking is not None

    @property
    def is_waiting(self) -> bool:
        """Whether this rank's file is still on its way to the other host."""
        if self._taking is None or self._connection is None or not self._taking[2].nbytes:
            return False
        poll = select.poll()
        poll.register(self._connection.socket, select.POLLIN)
        return not poll.poll(0)

    def connect(self) -> None:
        """Find this rank's keepers, unless they are known. Call it before each `begin`. Collective."""
        self._own = self._own or self._find_keepers()
        with suppress(OSError):  # `begin` tries again, and reports it
            if self._own and self._connection is None:
                self._connection = KeeperConnection.to(self._own[0], self._attempt.key)

    def begin(self, origin: Origin, state: Mapping[str, Any]) -> None:
        """Give this rank's `state` to its keeper, which then sends the copy. Afterwards it may change. Collective."""
        self._count += 1
        if self._run.backlog is not None:  # else the loss of this host could take lines that no step will write again
            self._logged = Backlog(self._run.backlog.anchor, self._run.backlog.lines.copy())
            self._syncing = self.world.background(self._run.sync_metrics)
        name = Name(name_of(self._run), f"{self._attempt.number}.{self._count}", str(self.world.rank))
        state, written, fault = self._manifests.without_frozen(state), Written(self.world.rank), ""
        try:
            if not self._own:
                raise ConnectionError("no host has a keeper for them")
            if state:
                written = Written.of(self.world.rank, state, 0, sum(map(len, file_content(state))))
                self._put(name, written.nbytes, file_content(state), self._kept)
        except OSError as error:
            written, fault = Written(self.world.rank), str(error)
        self._taking = origin, name, written, fault

    def finish(self) -> tuple[float, str]:
        """Wait for all copies, and give the manifest to the hub. Collective.

        Return the seconds of CPU time that keepers have spent for one host, and what has gone wrong, if anything.
        """
        assert self._taking is not None
        (origin, name, own, fault), self._taking, seconds = self._taking, None, 0.0
        try:
            if own.nbytes and self._connection is not None:
                checksum, seconds = self._connection.finish_put(None)  # the keeper has a limit for the copy
                own = own._replace(checksum=checksum)
        except OSError as error:
            fault = str(error)
        written = gather_written(self.world, own)
        if not (fault := first_text(self.world, fault)):
            fault = from_rank_0(self.world, partial(self._seal, origin, name, written))
        if fault:
            self._disconnect()
        self._kept = self._kept if fault else name.snapshot
        total, hosts = self.world.allreduce(np.array([seconds, self.world.node_rank == 0])).tolist()
        return max(total / hosts, float(self.world.allreduce(np.array([seconds]), "max")[0])), fault

    def withdraw(self) -> None:
        """Let no later attempt use the newest snapshot, and no checkpoint be made of it."""
        with suppress(OSError):
            write_note(self._attempt, NEWEST, None, name_of(self._run))

    def close(self, is_needed: bool) -> None:
        """Hang up. Unless the newest snapshot `is_needed` for another attempt, free the keepers' memory."""
        with suppress(OSError):
            if not is_needed and self.world.rank == 0:
                self.withdraw()
            if not is_needed and self._connection is not None:
                if self._taking is not None and self._taking[2].nbytes:
                    self._connection.finish_put()
                self._put(Name(name_of(self._run), "end", ""), 0, (), kept="")
                self._connection.finish_put()
        self._disconnect()

    def _find_keepers(self) -> list[Address]:
        """Return the keepers of this rank: one or two, or none if the job has none. Collective."""
        world, hostnames = self.world, gathered_values(self.world, socket.gethostname())
        known: list[tuple[Address, bool]] = []
        with suppress(OSError):
            known = keepers_of(self._attempt) if world.rank == 0 else []
        self._keepers = [Address(*one) for one in json.loads(text_of(world, json.dumps([one for one, _ in known])))]
        if not self._keepers:
            return []
        self._homes = homes_of(hostnames, known) if world.rank == 0 else []
        own = world.scatter(np.ravel(self._homes) if world.rank == 0 else None, np.zeros(2, int), algorithm=TREE)
        return [self._keepers[number] for number in dict.fromkeys(own.tolist())]

    def _put(self, name: Name, nbytes: int, content: Any, kept: str) -> None:
        self._connection = self._connection or KeeperConnection.to(self._own[0], self._attempt.key)
        self._connection.start_put(name, nbytes, content, self._attempt.number, kept, *self._own[1:])

    def _seal(self, origin: Origin, name: Name, written: Sequence[Written]) -> str:
        """Give the manifest to the hub. Return what has gone wrong, if anything."""
        table = np.array([(0, one.rank, one.checksum, one.nbytes) for one in written], np.int64)
        keepers = Keepers(self._attempt, self._keepers)
        files = KeptRankFiles(name, keepers, np.array(self._homes), [self._run.checkpoints], table)
        note: dict[str, Any] = {
            "name": name.snapshot,
            "keepers": [keeper[:2] for keeper in self._keepers],
            "homes": self._homes,
            "schema": self._manifests.schema.decode(),
            "backlog": self._backlog(),
        }
        try:
            note["manifest"] = self._manifests.of(origin, files, written)
            write_note(self._attempt, NEWEST, note, name.run)
        except (OSError, UsageError) as error:
            return str(error)
        return ""

    def _backlog(self) -> list[Any]:
        """Return what the disk lacks of the run's files up to this snapshot."""
        now, then = self._run.backlog, self._logged
        assert now is not None
        self._syncing.wait()
        if not now.is_behind:
            now.forget(then.lines)
            then.forget(then.lines)
        return replace(then, files=now.files).to_json()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection, self._own = None, []


def _newest_note(attempt: Attempt, run: RunFolder) -> dict[str, Any] | None:
    with suppress(OSError):  # behind a firewall; the writer says so
        return read_note(attempt, NEWEST, name_of(run)) if attempt.number > 1 else None
    return None


def newest_snapshot(world: World, run: RunFolder, attempt: Attempt) -> Checkpoint | None:
    """Return a run's snapshot from an earlier `attempt` if that is whole, and later than its checkpoints.

    Else return the `newest` checkpoint. Collective.
    """
    manifest: dict[str, Any] = {}

    def look() -> dict[str, Any] | None:
        note = _newest_note(attempt, run)
        if note is None or note["manifest"]["step"] <= max(run.saved_steps, default=-1):
            return None
        manifest.update(note.pop("manifest"))
        if not (backlog := Backlog.from_json(*note.pop("backlog"))).belongs_to(run.metrics):
            logger.warning("%s: the snapshot of step %d is not used: %s", run.path, manifest["step"], NOT_ITS_FOLDER)
            return None
        run.write_backlog(backlog)
        living = {address[:2]: address for address, _ in keepers_of(attempt)}
        return note | {"keepers": [living.get(tuple(one)) for one in note["keepers"]], "step": manifest["step"]}

    if (note := from_rank_0(world, look)) is None:
        return newest(world, run)
    keepers = Keepers(attempt, [one and Address(*one) for one in note["keepers"]])
    files = partial(KeptRankFiles, Name(name_of(run), note["name"], ""), keepers, np.array(note["homes"]))
    try:
        path = run.checkpoints / f"{note['step']} (a snapshot)"
        found = checkpoint_of(world, path, manifest, files, verified=True)
    except UsageError as error:
        if world.rank == 0:
            logger.warning("the snapshot of step %d is lost, so the last checkpoint serves: %s", note["step"], error)
        return newest(world, run)
    return found._replace(schema_json=note["schema"].encode(), is_snapshot=True)


def save_as_checkpoint(
    hub: Hub, run: RunFolder, note: Mapping[str, Any], is_over: Callable[[Collection[str]], bool]
) -> None:
    """Let the keepers write the snapshot of a hub's `note`, all at once, and seal it. Earlier checkpoints stay.

    `is_over` is as for `Hub.ask`. Raise `UsageError` or `OSError` if a part is lost, or the disk does not take it.
    """
    manifest = note["manifest"]
    path = run.checkpoints / str(manifest["step"])
    if not (backlog := Backlog.from_json(*note["backlog"])).belongs_to(run.metrics):
        raise UsageError(NOT_ITS_FOLDER)
    remove_checkpoint(path)
    run.write_backlog(backlog)
    path.mkdir(parents=True, exist_ok=True)
    restrict(path, barriers_before([run.metrics]))  # the keepers know nothing of the data
    left = dict(RankFiles.listed([path], manifest["files"]).table[:, 1:3].tolist())  # the checksums, by rank
    fault = ""
    for copy in (0, 1):
        orders = defaultdict[str, list[tuple[Name, int, str]]](list)
        for rank, checksum in left.items():
            hostname = note["keepers"][note["homes"][rank][copy]][0]
            name = Name(name_of(run), note["name"], str(rank))
            orders[hostname].append((name, checksum, str(path / file_name(rank, checksum))))
        for hostname, faults in hub.ask(orders, TIMES.disk, is_over).items():
            for (name, _, _), text in zip(orders[hostname], faults or (), strict=False):
                fault = text or fault
                if not text:
                    del left[int(name.part)]
    if left:
        remove_checkpoint(path)
        raise UsageError(fault or f"no host that answers has the part of rank {min(left)}")
    seal(path, manifest, note["schema"].encode())
