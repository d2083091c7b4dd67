"""What a run continues from. Each checkpoint is a folder in which every rank writes what it alone has:

    checkpoints/1200/                  after step 1200
        0-9f8a7b6c.safetensors         of rank 0; the name ends in the checksum of the content
        3-00c4d1e2.safetensors         of rank 3, the first that has these layers
        schema.json                    what the columns, classes and tokens of the data mean, if `load` has read them
        manifest.json                  written last: its format (formats.py), which files there are, and of what run

It holds numbers, arrays, and `Piece`s of parameters, which ranks of any mesh can take: it knows nothing of ranks. No
pickle. A thread writes it while the run goes on. A step waits for a copy of a small state; of a large one, until the
system has taken the bytes, but not for the disk.

Constant frozen weights (parallel/frozen.py) are written once, as files of the same kind in the run's frozen/. Manifests
list them. So do the files of weights of a run with LoRA; those of other runs have all weights.
"""

import json
import math
import re
import shutil
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial, reduce
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import agreed, rows, texts
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.files import FAULTS, parsing
from mpitrain.log import logger
from mpitrain.nn.boxes import BLOCK, boxes, copy_block
from mpitrain.nn.layer import Cut
from mpitrain.nn.omitted_weights import CHECKSUM, checksum_of
from mpitrain.ops.cast import is_half
from mpitrain.parallel.pieces import LazyArray, Mean, Piece, Widened, saved_parameter
from mpitrain.tensor_files import map_safetensors, open_safetensors, safetensors
from mpitrain.training.description.changes import StoredRun
from mpitrain.training.store.formats import FORMAT, FORMAT1_FOLDER, Manifest, from_format1, migrate, refuse_newer
from mpitrain.training.store.run_folder import BEST, MANIFEST, RANK_FILE, SCHEMA, RunFolder, cannot_write, write_whole
from mpitrain.world import World

FILE = re.compile(r"\d+-([0-9a-f]{8})\.safetensors")
"""A rank, and the checksum of what is in it."""

AT_ONCE = 1 << 22
"""Bytes that are looked at together."""

COPIED = 128 << 20
"""The most bytes of a rank's state that are copied, so that the run can go on at once."""

FROZEN_FILES = "mpitrain.frozen"
"""The key in the metadata of a run's file of weights that lists the files with the rest of them."""

STATISTICS, FROZEN, CALLBACKS = "statistics", "frozen", "callbacks"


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

    @property
    def global_batch(self) -> int | None:
        """The samples of a step, if the description has them."""
        found = self.description.get("options", {}).get("global_batch")
        return found if isinstance(found, int) and found > 0 else None


class Checkpoint(NamedTuple):
    """What the ranks' trainers gave as `state()`, rank 0's first, and where it comes from."""

    path: Path
    origin: Origin
    states: Sequence[Mapping[str, Any]]
    schema: Schema | None = None  # if the checkpoint is in memory only


class FrozenFiles:
    """The files of a run's constant weights: written unless the checkpoint `saved` has them. Collective to make.

    `names` are those parameters, and `state` is this rank's share of them. `sizes` has the bytes of each file.
    """

    def __init__(
        self, world: World, run: RunFolder, names: Collection[str], state: Mapping[str, Any], saved: Checkpoint | None
    ):
        self.world, self.run, self.names, self.state = world, run, names, state
        self.sizes: dict[str, int] = {}
        if names and saved is not None and saved.path.parent == run.checkpoints:
            self.sizes = agreed(world, lambda: _manifest(saved.path).frozen)
        if names and not self.sizes:
            self.write()

    def write(self) -> None:
        """Write the files, and remove those of earlier attempts that nothing lists. Collective."""
        world, folder = self.world, self.run.frozen
        name = agreed(world, lambda: _write(folder, world.rank, self.state) if self.state else "")
        names = [*filter(None, texts(world, name))]
        sizes = agreed(world, lambda: _sizes(folder, names) if world.rank == 0 else {})
        self.sizes = json.loads(texts(world, json.dumps(sizes))[0])
        if world.rank == 0:
            with suppress(OSError, UsageError, *FAULTS):  # if anything cannot be read, all stay
                listed = {
                    name
                    for path in self.run.checkpoints.glob(f"*/{MANIFEST}")
                    for name in _manifest(path.parent).frozen
                }
                listed |= {name for path in self.run.path.glob("*.safetensors") for name in _listed_frozen(path)}
                for file in list(folder.iterdir()):
                    if RANK_FILE.fullmatch(file.name) and file.name not in {*names, *listed}:
                        file.unlink()

    def mend(self) -> None:
        """Write the files again, and let the run's files of weights list the new ones. Collective."""
        self.write()
        agreed(self.world, lambda: _list_frozen(self.run.path, self.sizes) if self.world.rank == 0 else None)

    def omitted(self) -> "Omitted":
        """Return what a file of weights has in the place of these. Collective."""
        own = checksum_of(value.array if isinstance(value, Piece) else value for value in self.state.values())
        return Omitted(self, rows(self.world, own).sum(axis=0))

    def fault(self) -> str:
        """Read this rank's share of the files, and return what is wrong with them; "" if nothing."""
        try:
            for name, nbytes in list(self.sizes.items())[self.world.rank :: self.world.size]:
                _verify_file(self.run.frozen / name, nbytes)
        except UsageError as error:
            return str(error)
        return ""


class Omitted(NamedTuple):
    """The weights that a file of weights only refers to: their `files`, and the `checksum` of their numbers."""

    files: FrozenFiles
    checksum: np.ndarray


class Writer:
    """Writes the checkpoints of a run into `folder`, and keeps the newest `keep`. `since`: the step from which the run
    goes on; later ones are damaged, or of a part that is done again. What is in the `frozen` files is only listed."""

    def __init__(
        self,
        world: World,
        folder: Path,
        keep: int,
        since: float = math.inf,
        schema: Schema | None = None,
        frozen: FrozenFiles | None = None,
    ):
        self.world, self.folder, self.keep = world, folder, keep
        self._frozen = frozen if frozen is not None and frozen.names else None
        self._schema = schema.to_json().encode() if schema is not None and world.rank == 0 else b""
        sealed = {int(path.parent.name) for path in folder.glob(f"*/{MANIFEST}") if path.parent.name.isdigit()}
        self._good = [step for step in sorted(sealed) if step <= since]
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._copies: dict[str, np.ndarray] = {}  # for the next one, too: new memory is slow
        self._writing: tuple[Origin, Future[tuple[str, str]]] | None = None
        self._told = True

    def begin(self, origin: Origin, state: Mapping[str, Any]) -> None:
        """Start to write what this rank has. Afterwards the state may change. Collective.

        A checkpoint of the same step stays whole until the new manifest replaces its own.
        """
        self.finish()
        path = self.folder / str(origin.step)
        agreed(self.world, lambda: _make(path) if self.world.rank == 0 and origin.step not in self._good else None)
        if self._frozen is not None:
            state = {name: value for name, value in state.items() if name not in self._frozen.state}
        taken = threading.Event()
        if _nbytes(state) <= COPIED:
            state = {name: self._copied(name, value) for name, value in state.items()}
            taken.set()
        writing = self._thread.submit(self._write_and_check, path, state, taken.set)
        writing.add_done_callback(lambda _: taken.set())  # also if the disk is full
        self._writing, self._told = (origin, writing), False
        taken.wait()

    def _write_and_check(self, path: Path, state: Mapping[str, Any], taken: Callable[[], None]) -> tuple[str, str]:
        """Return the name of this rank's file, if it writes one, and the fault of the frozen files, if it finds one.

        Call `taken` once `state` is no longer needed.
        """
        name = _write(path, self.world.rank, state, taken) if state else ""
        return name, "" if self._frozen is None else self._frozen.fault()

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
        """Wait until all have done their part: then it counts. `UsageError` if a rank could not. Collective.

        `spare` more of the earlier checkpoints stay, for the case that this one is discarded.
        """
        if self._writing is None:
            return
        (origin, writing), self._writing = self._writing, None
        name, fault = agreed(self.world, writing.result)
        names = [*filter(None, texts(self.world, name))]
        if self._frozen is not None and (faults := [*filter(None, texts(self.world, fault))]):
            if self.world.rank == 0:
                logger.warning("%s; the frozen weights are written again", faults[0])
            self._frozen.mend()
        agreed(self.world, lambda: self._seal(origin, names, self.keep + spare) if self.world.rank == 0 else None)

    def discard(self, step: int) -> None:
        """Remove the checkpoint of a `step`, if there is one."""
        if self.world.rank == 0 and step in self._good:
            self._good.remove(step)
            with suppress(OSError):
                (self.folder / str(step) / MANIFEST).unlink()  # first: without it, the rest is ignored
            shutil.rmtree(self.folder / str(step), ignore_errors=True)

    def _seal(self, origin: Origin, names: list[str], keep: int) -> None:
        path = self.folder / str(origin.step)
        sizes = _sizes(path, names)
        if self._schema:
            write_whole(path / SCHEMA, [self._schema])
        origin = origin._replace(schema=f"{zlib.crc32(self._schema):08x}" if self._schema else "")
        content = {"format": FORMAT} | origin._asdict() | {"samples": origin.samples and origin.samples._asdict()}
        content |= {"files": sizes, "frozen": {} if self._frozen is None else self._frozen.sizes}
        write_whole(path / MANIFEST, [json.dumps(content | {"checksum": _checksum(content)}, indent=1).encode(), b"\n"])
        if origin.step in self._good:
            self._good.remove(origin.step)
            for replaced in {file.name for file in path.iterdir()} - {*names, SCHEMA, MANIFEST}:
                with suppress(OSError):
                    (path / replaced).unlink()
        self._good = [*self._good, origin.step][-keep:]
        for other in self.folder.glob("*"):
            if other.name.isdigit() and int(other.name) not in self._good:
                shutil.rmtree(other, ignore_errors=True)

    def close(self) -> None:
        self._thread.shutdown()


def _sizes(folder: Path, names: Sequence[str]) -> dict[str, int]:
    """Return the bytes of each file that the ranks have written. Raise `UsageError` if one is not seen here."""
    for name in names:
        if not (folder / name).exists():
            raise UsageError(
                f"cannot save: rank 0 does not see {folder / name}, which another rank wrote: expected a --run-dir "
                f"on a disk that all nodes share"
            )
    return {name: (folder / name).stat().st_size for name in names}


def _checksum(content: Mapping[str, Any]) -> str:
    return f"{zlib.crc32(json.dumps(content, sort_keys=True).encode()):08x}"


def _make(path: Path) -> None:
    """An empty folder in the place of one that was not finished, or is damaged."""
    try:
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir(parents=True)
    except OSError as error:
        raise cannot_write(path, error) from None


def _nbytes(state: Mapping[str, Any]) -> int:
    return sum(np.asarray(value.array if isinstance(value, Piece) else value).nbytes for value in state.values())


def _content(state: Mapping[str, Any]) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a rank's file."""
    pieces = {name: (piece.shape, piece.cut, piece.start) for name, piece in state.items() if isinstance(piece, Piece)}
    arrays = {name: np.asarray(value.array if name in pieces else value) for name, value in state.items()}
    kinds = {name: (array.dtype, array.shape) for name, array in arrays.items()}
    blocks = chain.from_iterable(map(blocks_of, arrays.values()))
    return safetensors(kinds, blocks, {"pieces": json.dumps(pieces)})


def _crc(parts: Iterable[bytes | memoryview]) -> int:
    return reduce(lambda checksum, part: zlib.crc32(part, checksum), parts, 0)


def _file_crc(file: Path) -> int:
    with file.open("rb") as opened:
        return _crc(iter(partial(opened.read, AT_ONCE), b""))


def _name(rank: int, checksum: int) -> str:
    return f"{rank}-{checksum:08x}.safetensors"


def _write(path: Path, rank: int, state: Mapping[str, Any], taken: Callable[[], None] = lambda: None) -> str:
    """Write a file of a rank, and return its name. Call `taken` when only the disk is left to wait for."""
    checksum, file = 0, path / f"{rank}.safetensors"

    def content() -> Iterator[bytes | memoryview]:
        nonlocal checksum
        for part in _content(state):
            checksum = zlib.crc32(part, checksum)
            yield part
        taken()

    write_whole(file, content())
    return file.rename(path / _name(rank, checksum)).name


# The way back.


class Stored(Mapping[str, Any]):
    """The state in a file: numbers, arrays and `Piece`s. Those of parameters are read-only views of the mapped file."""

    def __init__(self, path: Path):
        self._tensors, about = map_safetensors(path)
        self._pieces = json.loads(about["pieces"])

    def __getitem__(self, name: str) -> Any:
        array = np.asarray(self._tensors[name])
        if "/" not in name or name.startswith(CALLBACKS):  # whoever gets these may change them
            array = array.copy()
        if name not in self._pieces:
            return array
        shape, cut, start = self._pieces[name]
        return Piece(array, tuple(shape), cut and Cut(*cut), start)

    def __contains__(self, name: object) -> bool:
        return name in self._tensors

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


def read(path: Path) -> Checkpoint:
    """The checkpoint in the folder `path`. `UsageError` if its manifest or the head of a file is damaged."""
    if path.name == FORMAT1_FOLDER:
        manifest, state = from_format1(path)
        return Checkpoint(path, _origin(manifest), [state])
    listing = _manifest(path)
    return Checkpoint(path, listing.origin, _states(listing.paths(path), path))


def _states(files: Iterable[Path], where: Path) -> list[Stored]:
    """Map the files of ranks. Raise `UsageError`, naming `where`, if the head of one is damaged."""
    damage: tuple[type[Exception], ...] = (OSError, KeyError, TypeError, *FAULTS)
    try:
        return [Stored(file) for file in files]
    except damage as error:
        raise UsageError(f"{where}: damaged ({error})") from None


class Listing(NamedTuple):
    """What a manifest says: the origin, and the bytes of the checkpoint's `files` and of the run's `frozen` ones."""

    origin: Origin
    files: dict[str, int]
    frozen: dict[str, int]

    def paths(self, checkpoint: Path) -> dict[Path, int]:
        """Return the bytes of all files by their paths, given the checkpoint's folder."""
        frozen = RunFolder(checkpoint.parent.parent).frozen
        own = {checkpoint / name: nbytes for name, nbytes in self.files.items()}
        return own | {frozen / name: nbytes for name, nbytes in self.frozen.items()}


def _manifest(path: Path) -> Listing:
    """Read the manifest of the checkpoint in `path`."""
    with parsing(f"{path / MANIFEST}: damaged", "expected the manifest of a checkpoint", OSError):
        content = json.loads((path / MANIFEST).read_bytes())
    refuse_newer(content, path / MANIFEST)
    checksum = content.pop("checksum", None) if isinstance(content, dict) else None
    if checksum is None or checksum != _checksum(content):
        raise UsageError(f"{path / MANIFEST}: damaged: expected another checksum")
    expected = "expected that of a checkpoint of this version of mpitrain"
    with parsing(f"{path / MANIFEST}: unknown", expected, KeyError, TypeError, AttributeError):
        return Listing(_origin(content), content["files"], migrate(content)["frozen"])


def _origin(manifest: Manifest) -> Origin:
    fields = {name: value for name, value in migrate(manifest).items() if name not in ("format", "files", "frozen")}
    if form := fields["samples"]:
        values: dict[str, Any] = {name: tuple(v) if isinstance(v, list) else v for name, v in form.items()}
        fields["samples"] = Form(**values)
    return Origin(**fields)


def read_schema(checkpoint: Checkpoint) -> Schema | None:
    """Return the schema of a checkpoint; None if it has none. Raise `UsageError` if its file is damaged."""
    if checkpoint.schema is not None or not checkpoint.origin.schema:
        return checkpoint.schema
    content = _schema_bytes(checkpoint.path, checkpoint.origin)
    with parsing(f"{checkpoint.path / SCHEMA}: unknown", "expected a schema of this version of mpitrain", TypeError):
        return Schema.from_json(content)


def _schema_bytes(path: Path, origin: Origin) -> bytes:
    try:
        content = (path / SCHEMA).read_bytes()
    except OSError as error:
        raise UsageError(f"{path / SCHEMA}: {error.strerror}, expected a part of the checkpoint") from None
    if f"{zlib.crc32(content):08x}" != origin.schema:
        raise UsageError(f"{path / SCHEMA}: damaged: expected the checksum {origin.schema}")
    return content


def verify(path: Path, rank: int = 0, size: int = 1) -> None:
    """Read all files, or this rank's share of them. `UsageError` names the first that is not as it was written.

    Format 1 has no checksums: only its sizes and shapes are checked.
    """
    if path.name == FORMAT1_FOLDER:
        read(path)
        return
    listing = _manifest(path)
    if listing.origin.schema and rank == 0:
        _schema_bytes(path, listing.origin)
    for file, nbytes in list(listing.paths(path).items())[rank::size]:
        _verify_file(file, nbytes)


def _verify_file(file: Path, nbytes: int) -> None:
    try:
        found = file.stat().st_size
        if found != nbytes:
            raise UsageError(f"{file}: damaged: {found} bytes, expected {nbytes}")
        checksum = _file_crc(file)
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}, expected a part of the checkpoint") from None
    if (named := FILE.fullmatch(file.name)) is None or int(named[1], 16) != checksum:
        raise UsageError(f"{file}: damaged: its checksum is {checksum:08x}, expected that in its name")


def newest(world: World, run: RunFolder) -> Checkpoint | None:
    """The newest whole checkpoint of a run; rank 0 says what is wrong with newer ones. None if there is none.
    Each rank reads a share of the files. `UsageError` if all are damaged, or one has a newer format. Collective."""
    agreed(world, run.check_format)
    faults: list[str] = []
    listed = {step: str(path.relative_to(run.path)) for step, path in run.saved.items()} if world.rank == 0 else {}
    for step, name in json.loads(texts(world, json.dumps(listed))[0]).items():
        path = run.path / name

        def whole(path: Path = path) -> Checkpoint:
            verify(path, world.rank, world.size)
            return read(path)

        try:
            found = agreed(world, whole)
        except UsageError as error:
            if texts(world, "" if path in run.saved.values() else "gone")[0]:
                return newest(world, run)  # the run is at work: it has newer ones now
            faults.append(str(error))
            continue
        if faults and world.rank == 0:
            logger.warning("%s; step %s is taken instead", "; ".join(faults), step)
        return found
    if faults:
        raise UsageError(
            f"{'; '.join(dict.fromkeys(faults))}; no other checkpoint is there: start a new run", agreed=True
        )
    return None


class Weights(Mapping[str, np.ndarray]):
    """The parameters and buffers in a checkpoint, by name: each is put together when it is asked for. Of replicas that
    differ it is their mean; and the moving average, if the run has kept one and nobody wants the `latest`."""

    def __init__(self, checkpoint: Checkpoint, latest: bool = False):
        self._states = checkpoint.states
        vectors = dict[str, dict[str, None]]()
        for state in checkpoint.states:
            for key in state:
                vector, _, name = key.partition("/")
                vectors.setdefault(vector, {})[name] = None
        self._averages = [] if latest else [vector for vector in vectors if vector_of(vector) == "average.average"]
        self._averaged = vectors[self._averages[0]] if self._averages else {}  # of several networks, some may keep none
        self._values = [vector for vector in vectors if vector_of(vector) == "values"]
        self._buffers = vectors.get(STATISTICS, {})
        self._frozen = vectors.get(FROZEN, {})
        self._parameters = (vectors[self._values[0]] if self._values else {}) | self._frozen

    def __getitem__(self, name: str) -> np.ndarray:
        return np.array(self._lazy(name))

    def _lazy(self, name: str) -> LazyArray | np.ndarray:
        if name in self._buffers:
            return next(state[key] for state in self._states if (key := f"{STATISTICS}/{name}") in state).mean(axis=0)
        if name not in self._parameters:
            raise KeyError(name)
        vectors = [FROZEN] if name in self._frozen else self._averages if name in self._averaged else self._values
        found = [array for v in vectors if (array := saved_parameter(f"{v}/{name}", self._states)) is not None]
        if len(found) < len(vectors):
            raise UsageError(f"a part of {name} is not in the checkpoint")
        return _in_full_precision(found[0]) if len(found) == 1 else Mean(found)

    def lazy(self) -> dict[str, Any]:
        """Return all as arrays that read only the slices that they are asked for; see `LazyArray`."""
        return {name: self._lazy(name) for name in self}

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each, by name. No parameter is read for this."""
        return {name: array.shape for name, array in self.lazy().items()}

    def __contains__(self, name: object) -> bool:
        return name in self._parameters or name in self._buffers

    def __iter__(self) -> Iterator[str]:
        return chain(self._parameters, self._buffers)

    def __len__(self) -> int:
        return len(self._parameters) + len(self._buffers)


def _in_full_precision(array: LazyArray) -> LazyArray:
    return Widened(array) if is_half(array.dtype) else array


def _listed_frozen(path: Path) -> dict[str, int]:
    """Return the bytes of the files that have the rest of a file's weights, by their names."""
    with parsing(f"{path}: damaged", "expected a file of weights that a run has written", TypeError, OSError):
        sizes = dict(json.loads(map_safetensors(path).about.get(FROZEN_FILES, "{}")))
        if not all(map(FILE.fullmatch, sizes)):
            raise ValueError(f"it lists {', '.join(sizes)}")
        return sizes


def _list_frozen(run: Path, sizes: dict[str, int]) -> None:
    """Let those of a run's files of weights that list frozen files list these instead. A damaged one stays as it is."""
    for path in sorted(run.glob("*.safetensors")):
        try:
            listed = _listed_frozen(path)
        except UsageError:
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
        is_there = all((_frozen_beside(path) / name).exists() for name in _listed_frozen(path))
        return not is_there and CHECKSUM in map_safetensors(path).tensors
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
    files = {folder / name: nbytes for name, nbytes in _listed_frozen(path).items()}
    for file, nbytes in files.items():
        if not file.exists():
            raise UsageError(
                f"{path}: has no frozen weights, expected them in {file}; use the file in its run's folder, or get all "
                f"weights with `mpitrain checkpoint export RUN --layout mpitrain`"
            )
        _verify_file(file, nbytes)
    states = _states(files, folder)
    for key in dict.fromkeys(chain.from_iterable(states)):
        name = key.partition("/")[2]
        if (array := saved_parameter(key, states)) is None:
            raise UsageError(f"{folder}: damaged: a part of {name} is missing")
        weights[name] = _in_full_precision(array)
    return weights


def below(name: str, weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return the weights of one of several networks, by the names that they have within it."""
    return {key.partition(".")[2]: weights[key] for key in weights if key.partition(".")[0] == name}


def newest_in(path: Path) -> Checkpoint:
    """That of the run in this folder. `UsageError` if there is none."""
    found = newest(SoloWorld(), RunFolder(path))
    if found is None:
        raise UsageError(f"{path}: no checkpoint there, expected the folder of a run that has saved itself")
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


def write_weights(path: Path, arrays: Mapping[str, Any], omitted: Omitted | None = None) -> None:
    """Write a file of `arrays`, which may be lazy, in float32, for this and other programs.

    The `omitted` ones are only listed.
    """
    arrays = arrays.lazy() if isinstance(arrays, Weights) else arrays
    shapes = {name: tuple(array.shape) for name, array in arrays.items() if name not in omitted_names(omitted)}
    blocks = (block for name in shapes for block in blocks_of(arrays[name], np.float32))
    _write_float32(path, shapes, blocks, {}, omitted)


def write_best(
    path: Path,
    shapes: Mapping[str, tuple[int, ...]],
    weights: Iterable[tuple[str, np.ndarray]],
    about: Mapping[str, Any],
    omitted: Omitted | None = None,
) -> None:
    """Write `weights`, whole or in blocks, in the order of `shapes`, with a note `about` their step and result.

    The `omitted` ones are only listed: `weights` must not have them.
    """
    shapes = {name: shape for name, shape in shapes.items() if name not in omitted_names(omitted)}
    blocks = (array.astype(np.float32, copy=False) for _, array in weights)
    _write_float32(path, shapes, blocks, {BEST: json.dumps(about)}, omitted)


def _write_float32(
    path: Path,
    shapes: Mapping[str, tuple[int, ...]],
    blocks: Iterable[np.ndarray],
    about: dict[str, str],
    omitted: Omitted | None,
) -> None:
    kinds = {name: (np.dtype(np.float32), shape) for name, shape in shapes.items()}
    if omitted is not None:
        kinds = {CHECKSUM: (omitted.checksum.dtype, omitted.checksum.shape)} | kinds
        blocks, about = chain([omitted.checksum], blocks), about | {FROZEN_FILES: json.dumps(omitted.files.sizes)}
    write_whole(path, safetensors(kinds, blocks, about))
