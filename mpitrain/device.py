"""Where arrays live: the CPU, a CUDA device through CuPy, or the emulated device, which is the CPU in CuPy's guise."""

import re
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.native import cublas_version
from mpitrain.errors import UsageError

NAMES = ("cpu", "cuda", "emulated")
TF32 = 80  # compute capability
_OLDEST_OF_CUDA_13 = 75  # compute capability
_BLACKWELL = 100  # compute capability
_OLD_DRIVER = 35  # cudaErrorInsufficientDriver
_UNAVAILABLE = 46  # cudaErrorDevicesUnavailable
_COMPUTE_MODE = 20  # cudaDevAttrComputeMode
_EXCLUSIVE = 3  # cudaComputeModeExclusiveProcess

# CuPy prefers NVIDIA's wheels of CUDA 13 to all others, so they must go. PyTorch requires them from 2.11 on.
_TAKE_CUDA_12 = (
    "in a new environment, pip install 'mpitrain[cuda12]' and 'cupy-cuda12x[ctk]', "
    "or 'torch<2.11' in place of the latter if you need PyTorch"
)


class Memory(NamedTuple):
    """Bytes of a device's memory pool: those that arrays hold now, and all that it has taken from the device."""

    used: int
    total: int


POOLS_OF_GRAPHS: dict[int, Any] = {}
"""The memory pools of this process's CUDA graphs, by their ids."""


@dataclass(frozen=True)
class Device:
    """One rank's device. `xp` is the module whose functions work on its arrays; `index` counts the GPUs of the node."""

    name: str
    xp: ModuleType
    index: int = 0

    @property
    def on_host(self) -> bool:
        """Whether its arrays are NumPy's."""
        return self.xp is np

    def array(self, host: Any) -> Array:
        """A NumPy array's numbers on the device: a copy, but on the CPU the array itself."""
        return host if self.xp is np and host.__class__ is np.ndarray else self.xp.asarray(host)

    def synchronize(self) -> None:
        """Waits until the device has done all that it was given."""
        if not self.on_host:
            self.xp.cuda.Device(self.index).synchronize()

    def check_tf32(self) -> None:
        """Raise `UsageError` unless this device has tensor cores that multiply in TF32."""
        if self.name != "cuda" or int(self.xp.cuda.Device(self.index).compute_capability) < TF32:
            raise UsageError(f"precision tf32 needs tensor cores of compute capability 8.0 or later, {self} has none")

    def __str__(self) -> str:
        """Its name, for people."""
        if self.name != "cuda":
            return self.name
        return f"GPU {self.index} ({self.xp.cuda.runtime.getDeviceProperties(self.index)['name'].decode()})"

    def memory(self) -> Memory | None:
        """Return the figures of the memory pool, with the `POOLS_OF_GRAPHS`; None on the CPU."""
        if self.on_host:
            return None
        pool = self.xp.get_default_memory_pool()
        return Memory(pool.used_bytes(), sum(one.total_bytes() for one in (pool, *POOLS_OF_GRAPHS.values())))

    def identity(self) -> str:
        """What tells two devices of one host apart: where a GPU sits, and its UUID, since a part of one has its own."""
        if self.name != "cuda":
            return self.name
        uuid = self.xp.cuda.runtime.getDeviceProperties(self.index).get("uuid", b"")
        return f"{self.xp.cuda.Device(self.index).pci_bus_id} {uuid.hex()}"


PEAKS = {
    "B200": (2250, 1125, 75),
    "H200 NVL": (835, 417, 60),
    "H100 NVL": (835, 417, 60),
    "H100 PCIe": (756, 378, 51),
    "H200": (989, 495, 67),
    "GH200": (989, 495, 67),
    "H100": (989, 495, 67),
    "A100": (312, 156, 19.5),
    "L40S": (362, 183, 91.6),
    "RTX 4090": (165, 82.6, 82.6),
}
"""TFlop/s of dense products in a half type, tf32 and fp32, by NVIDIA's data sheets. The first match counts."""


def peak_of(gpu: str, precision: str) -> float:
    """Return the most flops a second of a GPU by its name; 0 for an unknown one, or for a part of one (MIG)."""
    column = {"bf16": 0, "fp16": 0, "tf32": 1, "fp32": 2}.get(precision)
    peaks = next((peaks for name, peaks in PEAKS.items() if re.search(rf"\b{name}\b", gpu)), None)
    return 0.0 if peaks is None or column is None or "MIG" in gpu else 1e12 * peaks[column]


def find(name: str, local_rank: int = 0) -> Device:
    """The device of a rank that is `local_rank`-th on its node; on a node of many GPUs ranks take turns at them.

    Makes a GPU the current device of this thread. UsageError, one line, for an unknown name, without CuPy,
    without a GPU, for one that admits no further process, and if the GPU, the driver and CUDA's libraries do not fit.
    """
    if name == "cpu":
        return Device(name, np)
    if name == "emulated":
        from mpitrain.ops import emulated

        return Device(name, emulated)
    if name != "cuda":
        raise UsageError(f"no device {name!r}: expected one of {', '.join(NAMES)}")
    cupy = _cupy()
    index = local_rank % _gpus(cupy)
    _use(cupy, index)
    capability = int(cupy.cuda.Device(index).compute_capability)
    if capability < _OLDEST_OF_CUDA_13 and cupy.cuda.runtime.runtimeGetVersion() >= 13000:
        raise UsageError(
            f"GPU {index} has compute capability {capability / 10}, but CUDA 13 needs 7.5 or later; "
            f"pip uninstall cupy-cuda13x nvidia-nccl-cu13, then pip install 'mpitrain[cuda12]'"
        )
    _check_libraries(cupy, index, capability)
    return Device(name, cupy, index)


def _use(cupy: Any, index: int) -> None:
    """Make a GPU the current one. Only a trial shows whether an exclusive one is free, or is shared through MPS."""
    runtime = cupy.cuda.runtime
    try:
        cupy.cuda.Device(index).use()
    except runtime.CUDARuntimeError as error:
        if error.status != _UNAVAILABLE or runtime.deviceGetAttribute(_COMPUTE_MODE, index) != _EXCLUSIVE:
            raise
        raise UsageError(
            f"GPU {index} is in exclusive mode, and another process has it; start one rank a GPU, or all ranks in one "
            f"process by --virtual, or share the GPU through NVIDIA's MPS"
        ) from None


def _check_libraries(cupy: Any, index: int, capability: int) -> None:
    """Raise `UsageError` if the GPU or the driver cannot work with the NVRTC or the cuBLAS that CuPy finds.

    These need not be of CuPy's own CUDA: it takes whichever another package has installed.
    """
    try:
        nvrtc = cupy.cuda.nvrtc.getVersion()
    except RuntimeError:
        raise UsageError(
            "device cuda finds no NVRTC; load the cluster's CUDA module, or install CuPy with its extra [ctk]"
        ) from None
    majors = {"NVRTC": nvrtc[0]}
    driver = cupy.cuda.runtime.driverGetVersion()
    with suppress(UsageError):  # collectives need no cuBLAS, and the first product says that it is missing
        majors["cuBLAS"] = int(cublas_version().partition(".")[0])
    gpu = f"GPU {index} has compute capability {capability / 10}"
    newest = 12 if capability < _OLDEST_OF_CUDA_13 else driver // 1000
    if too_new := [f"{library} {major}" for library, major in majors.items() if major > newest]:
        reason = f"{gpu}, which needs CUDA 12" if capability < _OLDEST_OF_CUDA_13 else _describe_driver(driver)
        raise UsageError(f"CuPy has loaded {' and '.join(too_new)}, but {reason}; {_TAKE_CUDA_12}")
    if capability >= _BLACKWELL and nvrtc < (12, 8):
        raise UsageError(
            f"CuPy has loaded NVRTC {nvrtc[0]}.{nvrtc[1]}, but {gpu}, which needs 12.8 or later; "
            f"pip install --upgrade 'cupy-cuda{cupy.cuda.runtime.runtimeGetVersion() // 1000}x[ctk]'"
        )


def _describe_driver(version: int) -> str:
    return f"the driver supports only CUDA {version // 1000}.{version % 1000 // 10}"


def visible_gpus() -> list[str]:
    """Return the `identity` of each GPU that this process sees, without using any. Raise as `find` does."""
    cupy = _cupy()
    return [Device("cuda", cupy, index).identity() for index in range(_gpus(cupy))]


def _cupy() -> Any:
    try:
        return import_module("cupy")
    except ImportError as error:
        raise UsageError(
            f"device cuda needs CuPy, which cannot be imported: {_first_line(error)}; pip install 'mpitrain[cuda]', "
            f"or 'mpitrain[cuda12]' for CUDA 12 or a V100"
        ) from None


def _gpus(cupy: Any) -> int:
    """How many GPUs this process sees, at least one."""
    mend = "nvidia-smi shows whether there is one; --device cpu needs none"
    try:
        count = int(cupy.cuda.runtime.getDeviceCount())
    except cupy.cuda.runtime.CUDARuntimeError as error:
        # Without any driver the error is the same, and the version is 0.
        if getattr(error, "status", None) == _OLD_DRIVER and (driver := cupy.cuda.runtime.driverGetVersion()):
            otherwise = f", or, {_TAKE_CUDA_12}" if driver >= 12000 else ""
            raise UsageError(
                f"{_describe_driver(driver)}, and is too old for this CuPy (cudaErrorInsufficientDriver); "
                f"update the driver{otherwise}"
            ) from None
        raise UsageError(f"device cuda finds no GPU: {_first_line(error)}; {mend}") from None
    if count == 0:
        raise UsageError(f"device cuda finds no GPU: CUDA counts 0 devices; {mend}")
    return count


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]
