"""Errors that only a machine causes. Under --survive they count as a rank's death, though they come as exceptions.

Libraries reword such errors, or lose their numbers. So any error that a machine may have caused gets one restart.
"""

import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from errno import errorcode

from mpitrain.base.messages.escaping import visible
from mpitrain.base.process.ownership import Owner, owner_of, package_of
from mpitrain.errors import UsageError, causes_of
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.library import answer
from mpitrain.launch.lifeline import tell

FOLDER_GONE = "the folder is gone"
"""The cause, and the reason in the line, of a write that has found its disk absent."""

OF_THE_SYSTEM = {"ENOSPC": "disk", "EDQUOT": "disk", "EFBIG": "disk", "ESTALE": "here", "EIO": "here"}
"""The causes (roll.py) by the `causes_of` an error."""

OF_OUR_FILES = OF_THE_SYSTEM | {"EROFS": "disk", FOLDER_GONE: "disk"}  # we have written there before

OF_LIBRARIES = {
    "here": (
        r"cudaError(ECCUncorrectable|NvlinkUncorrectable|Contained|NoDevice|Unknown)\b"
        r"|CUDA_ERROR_(ECC_UNCORRECTABLE|NVLINK_UNCORRECTABLE|CONTAINED|NO_DEVICE|UNKNOWN)\b"
        r"|uncorrectable (ECC|NVLink) error|CUDA error: unknown error|GPU is lost"
    ),
    "elsewhere": r"NCCL_ERROR_(SYSTEM|REMOTE)_ERROR|nccl(System|Remote)Error",
}
"""What CuPy, PyTorch and NVML say, by cause. A bad address or a failed launch is missing: programs cause those, too."""

UNAVAILABLE = r"cudaErrorDevicesUnavailable|CUDA_ERROR_DEVICE_UNAVAILABLE"
"""What they say of a broken GPU, but also of a sound one in exclusive mode that another process has."""

STEP = [0]
"""The steps that the latest training of this process has done: a part of the place of an error."""


def cause_of(error: BaseException | None) -> str:
    """Return the cause (roll.py) if a machine has caused an `error`, or one that it was raised from; else ""."""
    for one in _chain(error):
        if isinstance(one, OSError) and (cause := OF_THE_SYSTEM.get(errorcode.get(one.errno or 0, ""))):
            return cause
        if isinstance(one, OSError) and re.search(r"\d+ requested and \d+ written", str(one)):  # by NumPy
            return "disk"
        if isinstance(one, UsageError):
            for cause in (cause for name, cause in OF_OUR_FILES.items() if name in causes_of(one)):
                return "elsewhere" if one.agreed and cause == "here" else cause
        elif isinstance(one, RuntimeError) or type(one).__name__.startswith("NVML"):
            for cause in (cause for cause, pattern in OF_LIBRARIES.items() if re.search(pattern, str(one))):
                return cause
            if re.search(UNAVAILABLE, str(one)) and not _has_exclusive_gpu():
                return "here"
    return ""


def _has_exclusive_gpu() -> bool:
    """Return whether the driver says that a GPU of this host admits only one process."""
    with suppress(UsageError):
        return "Exclusive" in answer("nvidia-smi", "--query-gpu=compute_mode", "--format=csv,noheader")[1]
    return False


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it wraps. A `NameError` or the like in a handler wraps nothing."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        wraps = not error.__suppress_context__ and isinstance(error, RuntimeError | OSError | UsageError)
        error = error.__context__ if wraps else error.__cause__


def report_machine_fault(error: BaseException | None) -> bool:
    """Tell `run --survive` if a machine has caused an `error` that ends this rank. Return whether that is so."""
    if current_attempt() is None or not isinstance(error, Exception) or not (cause := cause_of(error)):
        return False
    tell(f"broken {cause} {_in_one_line(error)}")
    return True


def report_error(error: BaseException | None) -> None:
    """Tell `run --survive` of an uncaught error that a machine has caused, or may have caused."""
    if current_attempt() is not None and not report_machine_fault(error) and error and _is_doubtful(error):
        place = zlib.crc32(repr((type(error).__name__, _place(error), STEP)).encode(errors="replace"))
        tell(f"doubtful {place} {_in_one_line(error)}")


def _is_doubtful(error: BaseException) -> bool:
    """Return whether an error is of a class in which libraries report the faults of a machine. MPI's have a cause."""
    is_such = isinstance(error, OSError | RuntimeError) or owner_of(type(error)) is Owner.LIBRARY
    return is_such and isinstance(error, Exception) and package_of(type(error)) != "mpi4py"


def _place(error: BaseException) -> str:
    """Return the line that has raised an error, as " at FILE:LINE"."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return "" if trace is None else f" at {trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"


def _in_one_line(error: BaseException) -> str:
    text = str(error).partition("\n")[0][:500]
    return visible(
        text.partition(";")[0] if isinstance(error, UsageError) else f"{type(error).__name__}{_place(error)}: {text}"
    )


def is_failure(error: BaseException | None) -> bool:
    """Return whether a restart may follow an `error`: one of a machine, or of MPI, whose peer may have died."""
    if current_attempt() is None or error is None:
        return False
    return bool(cause_of(error)) or _is_doubtful(error) or package_of(type(error)) == "mpi4py"
