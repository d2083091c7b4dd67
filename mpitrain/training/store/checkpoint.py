"""What a run continues from. Each checkpoint is a folder in which every rank writes what it alone has:

    checkpoints/1200/                  after step 1200
        0-9f8a7b6c.safetensors         of rank 0; the name ends in the checksum of the content
        3-00c4d1e2.safetensors         of rank 3, the first that has these layers
        schema.json                    what the columns, classes and tokens of the data mean, if `load` has read them
        manifest.json                  written last: its format (formats.py), of what run it is, which files
                                       there are, and which has which range (saved_state.py)

It holds numbers, arrays, and `Piece`s of parameters, which ranks of any mesh can take: it knows nothing of ranks. No
pickle. A thread writes it while the run goes on. A step waits for a copy of a small state; of a large one, until the
system has taken the bytes, but not for the disk.

Constant frozen weights (parallel/frozen.py) are written once, as files of the same kind in the run's frozen/. Manifests
list them. So do the files of weights of a run with LoRA; those of other runs have all weights.
"""

import hashlib
import json
import math
import os
import re
import shutil
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np

from mpitrain.base.files import FAULTS, parsing
from mpitrain.base.files.access import note_source
from mpitrain.base.files.tensor_files import map_safetensors, open_safetensors, safetensors
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import TREE, agreed, first_text, from_rank_0, text_of, vector_from
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import BLOCK, boxes, copy_block
from mpitrain.nn.marks import MARK, is_mark
from mpitrain.nn.omitted_weights import CHECKSUM, checksum_of
from mpitrain.nn.state_in_weights import attribute_names, for_a_file
from mpitrain.ops.cast import is_half
from mpitrain.parallel.pieces import LazyArray, Mean, Piece, Widened
from mpitrain.training.description.changes import StoredRun, with_tuples
from mpitrain.training.store.damage import MISSING, Damaged, checking, reading
from mpitrain.training.store.folder_lock import check_attempt
from mpitrain.training.store.formats import FORMAT, Manifest, refuse_newer
from mpitrain.training.store.rank_files import EXPECTED, RankFiles, file_name
from mpitrain.training.store.run_folder import (
    BEST,
    MANIFEST,
    RANK_FILE,
    SCHEMA,
    RunFolder,
    cannot_write,
    is_there,
    sealed_in,
    write_whole,
)
from mpitrain.training.store.saved_state import EACH, Index, SavedState, kind_of, required
from mpitrain.training.upgrade.migrations import FORMAT1_FOLDER, from_format1, migrate
from mpitrain.training.upgrade.weights import implied_marks
from mpitrain.world import World

Result = TypeVar("Result")

_WRITING = threading.Semaphore(3)
"""Limits the files that the threads of a process have open: each virtual rank has such a thread."""

COPIED = 128 << 20
"""The most bytes of a rank's state that are copied, so that the run can go on at once."""

FROZEN_FILES = "mpitrain.frozen"
"""The key in the metadata of a run's file of weights that lists the files with the rest of them."""

OURS = re.compile(r"(\d+(-[0-9a-f]{8})?\.safetensors|(manifest|schema)\.json)(.*\.unfinished)?")
"""The names of the files of a checkpoint."""

STAND_IN = 1e-3
"""Not 0, so that a strategy's copy of such weights can be told from its other vectors."""

STATISTICS, FROZEN, CALLBACKS = "statistics", "frozen", "callbacks"
LAYERS, PROGRAM, EVALUATED, ROBUST = "layers", "program", "evaluated", "robust"
MODEL_WEIGHTS, STATISTICS_WEIGHTS = "weights_of_models", "weights_of_statistics"


def vector_of(key: str) -> str:
    """Return the name of the vector that a key belongs to, without its replica and its parameter."""
    return key.partition("/")[0].rpartition(":")[2]


class Origin(NamedTuple):
    """Of what run a checkpoint is: it continues bit by bit where all of this is the same, and to rounding on another
    number of ranks."""

    step: int
    ranks: int
    blas_threads: int
    description: StoredRun
    samples: Form | None  # None: not stored, as in format 1
    data: str = ""  # a checksum of some samples
    schema: str = ""  # the checksum of schema.json; none if there is no such file
    instruction_set: str = ""  # on which a reproducible run has computed
    old_padding: str = ""  # of an older format: the rules of its layers, with spaces between them; see nn/marks.py

    @property
    def global_batch(self) -> int | None:
        """The samples of a step, if the description has them."""
        found = self.description.get("options", {}).get("global_batch")
        return found if isinstance(found, int) and found > 0 else None

    @property
    def replica_weights(self) -> str | None:
        """The option of this name, if the description has it."""
        found = self.description.get("options", {}).get("replica_weights")
        return found if isinstance(found, str) else None


class Checkpoint(NamedTuple):
    """What the ranks' trainers gave as `state()`, rank 0's first, and where it comes from."""

    path: Path
    origin: Origin
    states: Sequence[Mapping[str, Any]]
    indexed: SavedState | None = None  # if it is in files
    schema_json: bytes = b""  # if rank 0 has read it for all
    is_snapshot: bool = False  # then there is nothing at its `path`

    @property
    def state(self) -> SavedState:
        """The arrays that all ranks have together, by name."""
        return self.indexed or SavedState(self.states)


class FrozenFiles:
    """The `files` of a run's constant weights: written unless the checkpoint `saved` has them. Collective to make.

    `names` are those parameters, and `state` is this rank's share of them.
    """

    def __init__(
        self, world: World, run: RunFolder, names: Collection[str], state: Mapping[str, Any], saved: Checkpoint | None
    ):
        self.world, self.run, self.names, self.state = world, run, names, state
        table = np.empty((0, 4), np.int64)
        if saved is not None and saved.path.parent == run.checkpoints and isinstance(saved.states, RankFiles):
            table = saved.states.table[saved.states.table[:, 0] == 1] * (0, 1, 1, 1)
        self.files = RankFiles([run.frozen.absolute()], table)
        self._kinds: list[tuple[str, int]] = []
        if names and not self.files:
            self.write()

    def write(self) -> None:
        """Write the files, and remove those of earlier attempts that nothing lists. Collective."""
        world, folder = self.world, self.run.frozen
        written = gather_written(world, agreed(world, lambda: _write(folder, world.rank, self.state)))
        table = agreed(world, lambda: _seen(folder, written)).table
        self.files, self._kinds = RankFiles([folder], vector_from(world, table)), []
        if world.rank == 0:
            with suppress(OSError, UsageError, *FAULTS):  # if anything cannot be read, all stay
                listed = {*self.sizes}
                for path in sealed_in(self.run.checkpoints).values():
                    listed.update(_manifest(path)["frozen"])
                listed.update(name for path in _weight_files(self.run.path) for name in _listed_frozen(path))
                for file in list(folder.iterdir()):
                    if RANK_FILE.fullmatch(file.name) and file.name not in listed:
                        check_attempt()
                        file.unlink()

    @property
    def sizes(self) -> dict[str, int]:
        """The bytes of each file, by its name."""
        return self.files.sizes

    def kinds(self) -> list[tuple[str, int]]:
        """Return the kind and the number of each file."""
        self._kinds = self._kinds or [*map(kind_of, RankFiles(self.files.folders, self.files.table))]
        return self._kinds

    def mend(self) -> None:
        """Write the files again, and let the run's files of weights list the new ones. Collective."""
        self.write()
        agreed(self.world, lambda: _list_frozen(self.run.path, self.sizes) if self.world.rank == 0 else None)

    def omitted(self) -> "Omitted":
        """Return what a file of weights has in the place of these. Collective."""
        own = checksum_of(value.array if isinstance(value, Piece) else value for value in self.state.values())
        return Omitted(self, self.world.allreduce(own))

    def fault(self) -> str:
        """Read this rank's share of the files, and return what is wrong with them; "" if nothing."""
        try:
            for number in self.files.share(self.world.rank, self.world.size, self.world.size):
                with _WRITING:
                    self.files[number].verify(keep=False)
        except UsageError as error:
            return str(error)
        return ""


class Omitted(NamedTuple):
    """The weights that a file of weights only refers to: their `files`, and the `checksum` of their numbers."""

    files: FrozenFiles
    checksum: np.ndarray


class Written(NamedTuple):
    """What a rank tells rank 0 of its file. `kind` is a hash; for it and the `number` see saved_state.py."""

    rank: int
    checksum: int = 0
    nbytes: int = 0  # 0: it has written none
    kind: int = 0
    number: int = 0

    @classmethod
    def of(cls, rank: int, state: Mapping[str, Any], checksum: int, nbytes: int) -> "Written":
        """Describe the file of a rank's `state`."""
        kind, number = kind_of(state)
        return cls(rank, checksum, nbytes, int.from_bytes(hashlib.sha256(kind.encode()).digest()[:7]), number)


def manifest_of(origin: Origin, schema: bytes, files: Mapping[str, int], frozen: Mapping[str, int]) -> Manifest:
    """Return a manifest without its index and its checksum. `files` and `frozen` have the bytes of each, by name."""
    return {
        "format": FORMAT,
        **origin._replace(schema=f"{zlib.crc32(schema):08x}" if schema else "")._asdict(),
        "samples": origin.samples and origin.samples._asdict(),
        "files": dict(files),
        "frozen": dict(frozen),
    }


class Manifests:
    """Makes the manifests of a run. `schema` is the content of its schema.json, and `frozen` are its frozen files."""

    def __init__(self, schema: bytes, frozen: FrozenFiles | None):
        self.schema, self.frozen = schema, frozen
        self._kinds: dict[int, str] = {}  # of the last manifest's files, by their hash

    def without_frozen(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return what the frozen files do not have of a rank's `state`."""
        return (
            state if self.frozen is None else {key: one for key, one in state.items() if key not in self.frozen.state}
        )

    def of(self, origin: Origin, files: RankFiles, written: Sequence[Written]) -> Manifest:
        """Return the manifest of some `files`, without its checksum. It reads one header for each new kind of file."""
        examples = {one.kind: number for number, one in enumerate(written)}
        self._kinds = {kind: self._kinds.get(kind) or kind_of(files[number])[0] for kind, number in examples.items()}
        own = [(self._kinds[one.kind], one.number) for one in written]
        index = Index.of(own + ([] if self.frozen is None else self.frozen.kinds()))
        content = manifest_of(origin, self.schema, files.sizes, {} if self.frozen is None else self.frozen.sizes)
        return content | {"kinds": index.kinds, "holders": index.holders.tolist()}


class Writer:
    """Writes the checkpoints of a run into `folder`, and keeps the newest `keep`. `since`: the step from which the run
    goes on; later ones are damaged, or of a part that is done again. What is in the `frozen` files is only listed.
    Collective to make. On rank 0, `sealed` is called with the step of each checkpoint that is complete. If one
    cannot be written, `failed` gets the error on all ranks; by default it raises it."""

    def __init__(
        self,
        world: World,
        folder: Path,
        keep: int,
        since: float = math.inf,
        schema: Schema | None = None,
        frozen: FrozenFiles | None = None,
    ):
        self.world, self.folder, self.keep = world, folder.absolute(), keep
        self._frozen = frozen if frozen is not None and frozen.names else None
        text = schema.to_json() if schema is not None and world.rank == 0 else ""
        self.manifests = Manifests(text.encode(), self._frozen)
        self.sealed: Callable[[int], None] = lambda step: None
        self.before: Callable[[], None] = lambda: None
        self.failed: Callable[[UsageError], None] = _raise
        sealed = agreed(world, lambda: sealed_in(folder) if world.rank == 0 else {})
        self._good = [step for step in sorted(sealed) if step <= since]
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._copies: dict[str, np.ndarray] = {}  # for the next one, too: new memory is slow
        self._writing: tuple[Origin, Future[tuple[Written, str]]] | None = None
        self._told = True

    def list_frozen(self, frozen: FrozenFiles) -> None:
        """Take `frozen` files that were not known at first. Call it before the first checkpoint or snapshot."""
        self._frozen = self.manifests.frozen = frozen

    def begin(self, origin: Origin, state: Mapping[str, Any]) -> None:
        """Start to write what this rank has. Afterwards the state may change. Collective.

        A checkpoint of the same step stays whole until the new manifest replaces its own. Rank 0 calls `before` to
        write what must be on the disk before this checkpoint.
        """
        self.finish()
        path = self.folder / str(origin.step)

        def prepare() -> None:
            self.before()
            if origin.step not in self._good:
                _make(path)

        try:
            agreed(self.world, lambda: prepare() if self.world.rank == 0 else None)
        except UsageError as error:
            return self.failed(error)
        state = self.manifests.without_frozen(state)
        taken = threading.Event()
        if nbytes_of(state) <= COPIED:
            state = {name: self._copied(name, value) for name, value in state.items()}
            taken.set()
        writing = self._thread.submit(self._write_and_check, path, state, taken.set)
        writing.add_done_callback(lambda _: taken.set())  # also if the disk is full
        self._writing, self._told = (origin, writing), False
        taken.wait()

    def _write_and_check(self, path: Path, state: Mapping[str, Any], taken: Callable[[], None]) -> tuple[Written, str]:
        """Write this rank's file; return what it is, and the fault of the frozen files, if it finds one.

        Call `taken` once `state` is no longer needed.
        """
        return _write(path, self.world.rank, state, taken), "" if self._frozen is None else self._frozen.fault()

    def _copied(self, name: str, value: Any) -> Any:
        array = np.asarray(value.array if isinstance(value, Piece) else value)
        copy = self._copies.get(name)
        if copy is None or (copy.shape, copy.dtype) != (array.shape, array.dtype):
            copy = self._copies[name] = np.empty_like(array, order="C")
        copy[...] = array
        return value._replace(array=copy) if isinstance(value, Piece) else copy

    def just_written(self) -> bool:
        """Whether this rank has done its part; True once for each checkpoint."""
        if self._told or self._writing is None or not self._writing[1].done():
            return False
        self._told = True
        return True

    def finish(self, spare: int = 0) -> None:
        """Wait until all have done their part: then it counts. Collective.

        `spare` more of the earlier checkpoints stay, for the case that this one is discarded.
        """
        if self._writing is None:
            return
        (origin, writing), self._writing = self._writing, None
        try:
            self._complete(origin, writing, spare)
        except UsageError as error:
            self.failed(error)
            if self.world.rank == 0 and origin.step not in self._good:
                with suppress(UsageError):
                    self._remove(origin.step)  # its parts fill the disk

    def _complete(self, origin: Origin, writing: Future[tuple[Written, str]], spare: int) -> None:
        own, fault = agreed(self.world, writing.result)
        written = gather_written(self.world, own)
        if self._frozen is not None and (fault := first_text(self.world, fault)):
            if self.world.rank == 0:
                logger.warning("%s; the frozen weights are written again", fault)
            self._frozen.mend()
        agreed(self.world, lambda: self._seal(origin, written, self.keep + spare) if self.world.rank == 0 else None)

    def discard(self, step: int) -> None:
        """Remove the checkpoint of a `step`, if there is one."""
        if self.world.rank == 0 and step in self._good:
            self._remove(step)
            self._good.remove(step)

    def _remove(self, step: int) -> None:
        check_attempt()
        with suppress(OSError):
            (self.folder / str(step) / MANIFEST).unlink()  # first: without it, the rest is ignored
        remove_checkpoint(self.folder / str(step))

    def _seal(self, origin: Origin, written: Sequence[Written], keep: int) -> None:
        path = self.folder / str(origin.step)
        check_attempt()
        files = _seen(path, written)
        seal(path, self.manifests.of(origin, files, written), self.manifests.schema)
        if origin.step in self._good:
            check_attempt()
            self._good.remove(origin.step)
            remove_checkpoint(path, but={*files.sizes, SCHEMA, MANIFEST})
        self._good = [*self._good, origin.step][-keep:]
        with suppress(OSError):  # the next checkpoint removes what is left
            for other in self.folder.glob("*"):
                if other.name.isdigit() and int(other.name) not in self._good:
                    check_attempt()
                    remove_checkpoint(other)
        self.sealed(origin.step)

    def close(self) -> None:
        self._thread.shutdown()


def _raise(error: UsageError) -> None:
    raise error


def remove_checkpoint(path: Path, but: Collection[str] = ()) -> None:
    """Remove the files of the checkpoint in `path`, `but` for some. Files that a program has put there stay."""
    with suppress(OSError):
        for file in [] if path.is_symlink() else list(path.iterdir()):
            if OURS.fullmatch(file.name) and file.name not in but:
                with suppress(OSError):
                    (shutil.rmtree if file.is_dir() and not file.is_symlink() else os.unlink)(file)
        path.rmdir()


def seal(path: Path, manifest: Manifest, schema: bytes) -> None:
    """Write the schema and then the manifest of the checkpoint in `path`, whose other files are there."""
    if schema:
        write_whole(path / SCHEMA, [schema])
    content = manifest | {"checksum": _checksum(manifest)}
    lines = ",\n".join(f' "{name}": {json.dumps(value)}' for name, value in content.items())
    write_whole(path / MANIFEST, [f"{{\n{lines}\n}}\n".encode()])


def gather_written(world: World, own: Written) -> list[Written]:
    """Return, on rank 0, the files that the ranks have written; nothing on the others. Collective."""
    table = world.gather(np.array(own, np.int64), algorithm=TREE)
    every = [] if table is None else map(Written._make, table.reshape(-1, len(own)).tolist())
    return [one for one in every if one.nbytes]


def _seen(folder: Path, written: Sequence[Written]) -> RankFiles:
    """Return the files that the ranks have written. Raise `UsageError` if one is not seen here."""
    files = RankFiles([folder], np.array([(0, one.rank, one.checksum, one.nbytes) for one in written], np.int64))
    with reading(folder):
        listed = set(os.listdir(folder)) if written and folder.exists() else ()  # one call, not one for each rank
        for name in files.sizes:
            if name not in listed and not (folder / name).exists():
                raise UsageError(
                    f"cannot save: rank 0 does not see {folder / name}, which another rank wrote: expected a --run-dir "
                    f"on a disk that all nodes share"
                )
    return files


def _checksum(content: Mapping[str, Any]) -> str:
    return f"{zlib.crc32(json.dumps(content, sort_keys=True).encode()):08x}"


def _make(path: Path) -> None:
    """An empty folder in the place of one that was not finished, or is damaged."""
    check_attempt()
    try:
        remove_checkpoint(path)
        path.mkdir(parents=True, exist_ok=not path.is_symlink())
    except OSError as error:
        raise cannot_write(path, error) from None


def nbytes_of(state: Mapping[str, Any]) -> int:
    """Return the bytes of the arrays in a rank's state."""
    return sum(np.asarray(value.array if isinstance(value, Piece) else value).nbytes for value in state.values())


def file_content(state: Mapping[str, Any]) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a rank's file."""
    pieces = {name: piece[1:] for name, piece in state.items() if isinstance(piece, Piece)}
    arrays = {name: np.asarray(value.array if name in pieces else value) for name, value in state.items()}
    kinds = {name: (array.dtype, array.shape) for name, array in arrays.items()}
    blocks = chain.from_iterable(map(blocks_of, arrays.values()))
    return safetensors(kinds, blocks, {"pieces": json.dumps(pieces)})


def _write(path: Path, rank: int, state: Mapping[str, Any], taken: Callable[[], None] = lambda: None) -> Written:
    """Write the file of a rank, if it has a `state`. Call `taken` when only the disk is left to wait for."""
    if not state:
        return Written(rank)
    checksum, nbytes, file = 0, 0, path / f"{rank}.safetensors"

    def content() -> Iterator[bytes | memoryview]:
        nonlocal checksum, nbytes
        for part in file_content(state):
            checksum, nbytes = zlib.crc32(part, checksum), nbytes + len(part)
            yield part
        taken()

    with _WRITING:
        write_whole(file, content())
    try:
        file.rename(path / file_name(rank, checksum))
    except OSError as error:
        raise cannot_write(file, error) from None
    return Written.of(rank, state, checksum, nbytes)


# The way back.


def read(path: Path) -> Checkpoint:
    """Return the checkpoint in the folder `path`, without verifying its files. Raise `Damaged` for its manifest."""
    return _read_together(SoloWorld(), path, verified=False)


def verify(path: Path) -> None:
    """Read all files of a checkpoint. `Damaged` names the first that is not as it was written.

    Format 1 has no checksums: only its sizes and shapes are checked.
    """
    _read_together(SoloWorld(), path)


def _read_together(world: World, path: Path, verified: bool = True) -> Checkpoint:
    """Return the checkpoint in the folder `path`; raise `Damaged` on all ranks if it is. Collective.

    Only rank 0 reads the manifest. If the files are to be `verified`, each rank reads a share of them.
    """
    if path.name == FORMAT1_FOLDER:
        manifest, state = _judged(world, lambda: from_format1(path))
        return Checkpoint(path, _origin(manifest), [state])
    manifest = _judged(world, lambda: _manifest(path) if world.rank == 0 else {})
    found = checkpoint_of(world, path, manifest, RankFiles, verified)
    if not verified:
        return found
    schema = _judged(
        world, lambda: _schema_bytes(path, found.origin) if found.origin.schema and world.rank == 0 else b""
    )
    return found._replace(schema_json=vector_from(world, np.frombuffer(schema, np.uint8)).tobytes())


def checkpoint_of(
    world: World,
    path: Path,
    manifest: Manifest,
    make_files: Callable[[Sequence[Path], np.ndarray], RankFiles],
    verified: bool,
) -> Checkpoint:
    """Return the checkpoint whose `manifest` rank 0 has, without its schema. The rest is as for `_read_together`."""
    folders = path, RunFolder(path.parent.parent).frozen
    own = RankFiles.listed(folders, manifest.pop("files", {}), manifest.pop("frozen", {}))
    kinds, holders = manifest.pop("kinds", None), manifest.pop("holders", None)
    origin = _origin(json.loads(text_of(world, json.dumps(manifest))))
    files = make_files(folders, vector_from(world, own.table))
    if verified:
        _verify_together(world, files, origin.ranks)
    index = Index(kinds, np.array(holders or [], np.int64))
    index = _judged(world, lambda: Index.of(map(kind_of, files)) if kinds is None and world.rank == 0 else index)
    index = Index(json.loads(text_of(world, json.dumps(index.kinds))), vector_from(world, index.holders))
    return Checkpoint(path, origin, files, indexed=SavedState(files, index))


def _judged(world: World, action: Callable[[], Result]) -> Result:
    """Do as `agreed`; but raise `Damaged` on all ranks if that is the only kind of error that any has. Collective."""
    damage = ""

    def attempt() -> Any:
        nonlocal damage
        try:
            return action()
        except Damaged as error:
            damage = str(error)

    result = agreed(world, attempt)
    if damage := first_text(world, damage):
        raise Damaged(damage, agreed=True)
    return result


def _verify_together(world: World, files: RankFiles, writers: int) -> None:
    """Let each rank read a share of the `files` of so many `writers`, and raise `Damaged` on all if one is. Collective.

    Rank 0 has the last word, since a node may see another disk, or an earlier state of it.
    """

    def suspect() -> str:
        for number in files.share(world.rank, world.size, writers):
            try:
                files[number].verify()
            except Damaged:
                return f"{world.rank} {number}"
        return ""

    if found := first_text(world, agreed(world, suspect)):
        rank, number = map(int, found.split())
        _judged(world, lambda: files[number].verify() if world.rank == 0 else None)
        raise UsageError(
            f"{files[number].path}: rank 0 finds it whole, but rank {rank} did not: expected a disk that all nodes "
            f"share; check the file system, then try again",
            agreed=True,
        )


def _manifest(path: Path) -> Manifest:
    """Return the manifest of the checkpoint in `path`, in today's format."""
    with checking(path / MANIFEST, "expected the manifest of a checkpoint"):
        content = json.loads((path / MANIFEST).read_bytes())
    refuse_newer(content, path / MANIFEST)
    checksum = content.pop("checksum", None) if isinstance(content, dict) else None
    if checksum is None or checksum != _checksum(content):
        raise Damaged(f"{path / MANIFEST}: damaged: expected another checksum")
    expected = "expected that of a checkpoint of this version of mpitrain"
    with parsing(f"{path / MANIFEST}: unknown", expected, KeyError, TypeError, AttributeError, OverflowError):
        manifest = migrate(content)
        _origin(manifest)
        files = RankFiles.listed([], manifest["files"], manifest["frozen"])
        if manifest.get("kinds") is not None:
            holders = np.array(manifest["holders"], np.int64).reshape(len(files), 2)
            if (holders < 0).any() or (holders[:, 0] >= len(manifest["kinds"])).any():
                raise ValueError("its holders name no kind of file")
            SavedState(files, Index(manifest["kinds"], holders))
        return manifest


def _origin(manifest: Manifest) -> Origin:
    others = "format", "files", "frozen", "kinds", "holders"
    fields = {name: value for name, value in migrate(manifest).items() if name not in others}
    if form := fields["samples"]:
        fields["samples"] = Form(**with_tuples(form))
    return Origin(**fields)


def read_schema(checkpoint: Checkpoint) -> Schema | None:
    """Return the schema of a checkpoint; None if it has none. Raise `UsageError` if its file is damaged."""
    if not checkpoint.origin.schema:
        return None
    content = checkpoint.schema_json or _schema_bytes(checkpoint.path, checkpoint.origin)
    with parsing(f"{checkpoint.path / SCHEMA}: unknown", "expected a schema of this version of mpitrain", TypeError):
        return Schema.from_json(content)


def _schema_bytes(path: Path, origin: Origin) -> bytes:
    try:
        with reading(path / SCHEMA):
            content = (path / SCHEMA).read_bytes()
    except MISSING as error:
        raise Damaged(f"{path / SCHEMA}: {error.strerror}, {EXPECTED}") from None
    if f"{zlib.crc32(content):08x}" != origin.schema:
        raise Damaged(f"{path / SCHEMA}: damaged: expected the checksum {origin.schema}")
    return content


def newest(world: World, run: RunFolder) -> Checkpoint | None:
    """Return the newest whole checkpoint of a run, or None; rank 0 says what is wrong with newer ones. Collective.

    Raise `UsageError` if all are damaged, if one has a newer format, or if the system does not give a file.
    """

    def listed() -> dict[int, str]:
        run.check_format()
        return {step: str(path.relative_to(run.path)) for step, path in run.saved.items()}

    faults: list[str] = []
    for step, name in from_rank_0(world, listed).items():
        try:
            found = _read_together(world, run.path / name)
        except UsageError as error:
            if name not in from_rank_0(world, listed).values():
                return newest(world, run)  # the run is at work: it has newer ones now
            if not isinstance(error, Damaged):
                raise
            faults.append(str(error))
            continue
        if faults and world.rank == 0:
            logger.warning("%s; step %s is taken instead", "; ".join(faults), step)
        note_source(found.path / MANIFEST)
        return found
    if faults:
        raise UsageError(
            f"{'; '.join(dict.fromkeys(faults))}; no other checkpoint is there: start a new run", agreed=True
        )
    return None


def run_notes(saved: Any) -> dict[str, Any]:
    """Return the plain values in the entry "run" of a state. There are none if it is None, or damaged."""
    with suppress(*FAULTS, TypeError):
        return {} if saved is None else dict(json.loads(np.asarray(saved).tobytes()))
    return {}


def stored_split(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return what a checkpoint says of its training and held-out samples; see batches/held_out.py."""
    return dict(run_notes(checkpoint.state.find("run")).get("split", {}))


def stored_weights(saved: SavedState, key: str) -> np.ndarray | None:
    """Return how much each replica counts in a mean of models or of statistics; None if all count equally."""
    return None if (found := saved.find(key)) is None else np.array(found)


def mean_of_rows(rows: np.ndarray, weights: np.ndarray | None = None) -> np.ndarray:
    """Return the mean of the ranks' running statistics, by the replicas' `weights`. Equal numbers keep their bits."""
    if weights is not None and len(rows) > 1:
        mean = np.average(rows, axis=0, weights=np.repeat(weights, len(rows) // len(weights))).astype(rows.dtype)
    else:
        mean = rows.mean(axis=0)
    return np.where((rows == rows[0]).all(axis=0), rows[0], mean)


class Weights(Mapping[str, np.ndarray]):
    """The parameters, buffers and attributes in a checkpoint, by name: each is put together when it is asked for.

    Of replicas that differ it is their mean; and the moving average, if the run has kept one and nobody wants the
    `latest`.
    """

    def __init__(self, checkpoint: Checkpoint, latest: bool = False):
        self._state = checkpoint.state
        vectors = dict[str, dict[str, None]]()
        for key in self._state.keys:
            vector, _, name = key.partition("/")
            vectors.setdefault(vector, {})[name] = None
        evaluated = EVALUATED if EVALUATED in vectors else "average.average"
        self._averages = [] if latest else [vector for vector in vectors if vector_of(vector) == evaluated]
        self._averaged = vectors[self._averages[0]] if self._averages else {}  # of several networks, some may keep none
        self._values = [vector for vector in vectors if vector_of(vector) == "values"]
        self._buffers = vectors.get(STATISTICS, {})
        self._attributes = vectors.get(LAYERS, {})
        self._frozen = vectors.get(FROZEN, {})
        self._parameters = (vectors[self._values[0]] if self._values else {}) | self._frozen
        origin = checkpoint.origin
        self._implied = implied_marks(self._parameters | self._buffers, origin.old_padding, origin.description)

    def __getitem__(self, name: str) -> np.ndarray:
        return np.array(self._lazy(name))

    def _lazy(self, name: str) -> LazyArray | np.ndarray:
        if name in self._implied:
            return self._implied[name]
        if name in self._attributes:
            return required(self._state, f"{LAYERS}/{name}")
        if name in self._buffers:
            vector = ROBUST if f"{ROBUST}/{name}" in self._state.keys else STATISTICS
            rows = np.array(required(self._state, f"{vector}/{name}"))
            return mean_of_rows(rows, stored_weights(self._state, STATISTICS_WEIGHTS))
        found = [required(self._state, *one) for one in self._copies(name)]
        return (
            _in_full_precision(found[0]) if len(found) == 1 else Mean(found, stored_weights(self._state, MODEL_WEIGHTS))
        )

    def _copies(self, name: str) -> Iterator[tuple[str, int]]:
        """Yield the key and the replica of each saved copy of a parameter."""
        if name not in self._parameters:
            raise KeyError(name)
        for vector in [FROZEN] if name in self._frozen else self._averages if name in self._averaged else self._values:
            key = f"{vector}/{name}"
            replicas = self._state.replicas([key]) if key.startswith(EACH) and key in self._state.keys else [0]
            yield from ((key, int(replica)) for replica in replicas)

    @property
    def frozen(self) -> frozenset[str]:
        """The names of the parameters that did not learn."""
        return frozenset(self._frozen)

    @property
    def marks(self) -> dict[str, np.ndarray]:
        """The marks of the layers that an earlier release has trained; see nn/marks.py."""
        return {name: MARK for name in self._buffers if is_mark(name)} | self._implied

    def stand_ins(self) -> dict[str, Any]:
        """Return weights with which to build a trainer that will load the checkpoint: only the frozen ones are real.

        The others are a constant in the saved shapes, so that no rank reads them twice.
        """
        return {
            name: self._lazy(name) if name in self._frozen else np.broadcast_to(np.float32(STAND_IN), shape)
            for name, shape in self.shapes.items()
            if name not in self._attributes
        }

    def lazy(self) -> dict[str, Any]:
        """Return all as arrays that read only the slices that they are asked for; see `LazyArray`."""
        return {name: self._lazy(name) for name in self}

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each, by name. No parameter is read for this."""
        shapes = {name: required(self._state, *next(self._copies(name))).shape for name in self._parameters}
        shapes |= {name: required(self._state, f"{STATISTICS}/{name}").shape[1:] for name in self._buffers}
        shapes |= {name: self._lazy(name).shape for name in self._attributes}
        return shapes | {name: mark.shape for name, mark in self._implied.items()}

    def __contains__(self, name: object) -> bool:
        return any(name in names for names in (self._parameters, self._buffers, self._implied, self._attributes))

    def __iter__(self) -> Iterator[str]:
        return chain(self._parameters, self._buffers, self._implied, self._attributes)

    def __len__(self) -> int:
        return len(self._parameters) + len(self._buffers) + len(self._implied) + len(self._attributes)


def _in_full_precision(array: LazyArray) -> LazyArray:
    return Widened(array) if is_half(array.dtype) else array


def _listed_frozen(path: Path) -> dict[str, int]:
    """Return the bytes of the files that have the rest of a file's weights, by their names."""
    with checking(path, "expected a file of weights that a run has written", TypeError, OverflowError):
        sizes = dict(json.loads(map_safetensors(path).about.get(FROZEN_FILES, "{}")))
        return RankFiles.listed([], sizes).sizes


def _weight_files(run: Path) -> list[Path]:
    with reading(run):
        return [run / name for name in sorted(os.listdir(run)) if name.endswith(".safetensors")]


def _list_frozen(run: Path, sizes: dict[str, int]) -> None:
    """Let those of a run's files of weights that list frozen files list these instead. A damaged one stays as it is."""
    for path in _weight_files(run):
        try:
            listed = _listed_frozen(path)
        except Damaged:
            continue
        if listed and listed != sizes:
            file = map_safetensors(path)
            kinds = {name: (array.dtype, array.shape) for name, array in file.tensors.items()}
            about = {**file.about, FROZEN_FILES: json.dumps(sizes)}
            write_whole(path, safetensors(kinds, file.tensors.values(), about))


def _frozen_beside(path: Path) -> Path:
    return RunFolder((path.resolve() if path.is_symlink() else path).parent).frozen


def needs_published(path: Path) -> bool:
    """Return whether a file of weights omits the published ones, and its run is not there to give them."""
    with suppress(UsageError, OSError, *FAULTS):
        has_all = all((_frozen_beside(path) / name).exists() for name in _listed_frozen(path))
        return not has_all and CHECKSUM in map_safetensors(path).tensors
    return False


def open_weights(path: Path) -> dict[str, Any]:
    """Return the arrays of a file of weights, with the frozen ones that its run keeps beside it. They may be lazy.

    Outside its run it has their checksum instead; see `completed`. Raise `UsageError` if a file is damaged or missing.
    """
    weights: dict[str, Any] = open_safetensors(path)
    if needs_published(path):
        return weights
    weights.pop(CHECKSUM, None)
    folder = _frozen_beside(path)
    files = RankFiles.listed([folder], _listed_frozen(path))
    for file in files:
        if not is_there(file.path):
            raise UsageError(
                f"{path}: has no frozen weights, expected them in {file.path}; use the file in its run's folder, or "
                f"get all weights with `mpitrain checkpoint export RUN --layout mpitrain`"
            )
        file.verify()
    state = SavedState(files)
    for key in state.keys:
        name = key.partition("/")[2]
        if (array := state.find(key)) is None:
            raise UsageError(f"{folder}: damaged: a part of {name} is missing")
        weights[name] = _in_full_precision(array)
    return weights


def below(name: str, weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return the weights of one of several networks, by the names that they have within it."""
    return {key.partition(".")[2]: weights[key] for key in weights if key.partition(".")[0] == name}


def newest_in(path: Path, world: World | None = None) -> Checkpoint:
    """Return the newest checkpoint of the run in a folder, or raise `UsageError`. Collective for a `world`."""
    found = newest(world or SoloWorld(), RunFolder(path))
    if found is None:
        raise UsageError(
            f"{path}: no checkpoint there, expected the folder of a run that has saved itself", agreed=True
        )
    return found


def blocks_of(array: Any, dtype: Any = None) -> Iterator[np.ndarray]:
    """Yield an array, which may be lazy, in contiguous blocks of some megabytes, converted to `dtype` if given."""
    for box in boxes(tuple(array.shape), 0, prod(array.shape), BLOCK):
        block = np.asarray(array[box])
        kind = block.dtype if dtype is None else np.dtype(dtype)
        yield (
            block
            if block.flags.c_contiguous and block.dtype == kind
            else copy_block(block, np.empty(block.shape, kind))
        )


def omitted_names(omitted: Omitted | None) -> Collection[str]:
    """Return the names of the parameters that are `omitted`."""
    return () if omitted is None else omitted.files.names


def write_weights(
    path: Path, arrays: Mapping[str, Any], omitted: Omitted | None = None, best: Mapping[str, Any] | None = None
) -> None:
    """Write a file of `arrays`, which may be lazy, in float32, for this and other programs.

    The `omitted` ones are only listed. The attributes of custom layers keep their types. For the `best` weights of
    a run, give their step and result.
    """
    arrays = for_a_file(arrays.lazy() if isinstance(arrays, Weights) else arrays)
    attributes = {name: np.asarray(arrays[name]) for name in sorted(attribute_names(arrays))}
    others = {*attributes, *omitted_names(omitted)}
    shapes = {name: tuple(array.shape) for name, array in arrays.items() if name not in others}
    blocks = (block for name in shapes for block in blocks_of(arrays[name], np.float32))
    write_whole(
        path, _weights_file(shapes, blocks, attributes, {} if best is None else {BEST: json.dumps(best)}, omitted)
    )


def write_best(
    path: Path,
    shapes: Mapping[str, tuple[int, ...]],
    weights: Iterable[tuple[str, np.ndarray]],
    about: Mapping[str, Any],
    omitted: Omitted | None = None,
    write: Callable[[Path, Iterable[bytes | memoryview]], None] = write_whole,
    attributes: Mapping[str, np.ndarray] | None = None,
) -> None:
    """Write `weights`, whole or in blocks, in the order of `shapes`, with a note `about` their step and result.

    The `omitted` ones are only listed: `weights` must not have them. The `attributes` keep their types.
    """
    shapes = {name: shape for name, shape in shapes.items() if name not in omitted_names(omitted)}
    blocks = (array.astype(np.float32, copy=False) for _, array in weights)
    write(path, _weights_file(shapes, blocks, attributes or {}, {BEST: json.dumps(about)}, omitted))


def _weights_file(
    shapes: Mapping[str, tuple[int, ...]],
    blocks: Iterable[np.ndarray],
    attributes: Mapping[str, np.ndarray],
    about: dict[str, str],
    omitted: Omitted | None,
) -> Iterator[bytes | memoryview]:
    """Return the content of a file of weights. The `blocks` are of float32."""
    kinds = {name: (np.dtype(np.float32), shape) for name, shape in shapes.items()}
    kinds |= {name: (array.dtype, array.shape) for name, array in attributes.items()}
    blocks = chain(blocks, attributes.values())
    if omitted is not None:
        kinds = {CHECKSUM: (omitted.checksum.dtype, omitted.checksum.shape)} | kinds
        blocks, about = chain([omitted.checksum], blocks), about | {FROZEN_FILES: json.dumps(omitted.files.sizes)}
    return safetensors(kinds, blocks, about)
