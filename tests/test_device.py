"""Which device a rank gets, and what is said when it cannot have it; CuPy is played by a stand-in."""

import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
from refusals import refused

from mpitrain.base.array import namespace, to_host
from mpitrain.device import Device, find
from mpitrain.errors import UsageError
from mpitrain.ops import emulated

NO_GPU = "nvidia-smi shows whether there is one; --device cpu needs none"
CUDA_12 = (
    "in a new environment, pip install 'mpitrain[cuda12]' and 'cupy-cuda12x[ctk]', "
    "or 'torch<2.11' in place of the latter if you need PyTorch"
)


class CUDARuntimeError(RuntimeError):
    def __init__(self, text, status):
        super().__init__(text)
        self.status = status


OLD_DRIVER = CUDARuntimeError("cudaErrorInsufficientDriver: no driver\nmore", 35)


@pytest.fixture
def cupy(monkeypatch):
    """A CuPy that knows which GPU it was told to use. Its attributes are what CUDA answers; an error is raised."""
    stand_in = ModuleType("cupy")
    vars(stand_in).update(used=[], count=1, capability="90", use=None, mode=0)
    vars(stand_in).update(runtime=13000, driver=13000, nvrtc=(13, 0), cublas="13.1.0")

    def answer(name):
        def call(*arguments):
            if isinstance(value := getattr(stand_in, name), Exception):
                raise value
            return value

        return call

    properties = {0: {"uuid": b"\x01\xff"}, 1: {"uuid": b"\x02\xff"}}
    stand_in.cuda = SimpleNamespace(
        runtime=SimpleNamespace(
            CUDARuntimeError=CUDARuntimeError,
            getDeviceCount=answer("count"),
            getDeviceProperties=properties.get,
            deviceGetAttribute=answer("mode"),
            runtimeGetVersion=answer("runtime"),
            driverGetVersion=answer("driver"),
        ),
        nvrtc=SimpleNamespace(getVersion=answer("nvrtc")),
        Device=lambda index: SimpleNamespace(
            use=lambda: answer("use")() or stand_in.used.append(index),
            pci_bus_id=f"0000:{index}1:00.0",
            compute_capability=stand_in.capability,
        ),
    )
    monkeypatch.setattr("mpitrain.device.cublas_version", answer("cublas"))
    monkeypatch.setitem(sys.modules, "cupy", stand_in)
    return stand_in


@pytest.mark.parametrize(("name", "xp"), [("cpu", np), ("emulated", emulated)])
def test_there_and_back(name, xp):
    device, host = find(name), np.arange(6, dtype=np.float32)
    there = device.array(host)
    assert namespace(there) is xp and device.xp is xp and device.on_host == (xp is np)
    np.testing.assert_array_equal(to_host(there), host)
    device.synchronize()
    assert (there is host) == device.on_host  # the CPU's is the array itself
    assert device.identity() == name


def test_memory():
    device = find("emulated")
    before = device.memory()
    kept = device.xp.empty(1000, np.float32)
    view = kept[:10]
    del kept
    assert device.memory().used - before.used == 4000 and device.memory().total >= device.memory().used
    del view
    assert device.memory().used == before.used
    assert find("cpu").memory() is None


@pytest.mark.parametrize(("local_rank", "index"), [(0, 0), (1, 1), (2, 0), (5, 1)])
def test_ranks_take_turns_at_the_gpus_of_a_node(cupy, local_rank, index):
    cupy.count = 2
    assert find("cuda", local_rank) == Device("cuda", cupy, index)
    assert cupy.used == [index]
    assert find("cuda", local_rank).identity() == ("0000:01:00.0 01ff", "0000:11:00.0 02ff")[index]


OF_CUDA_12 = {"runtime": 12090, "driver": 12040, "nvrtc": (12, 9), "cublas": "12.9.1"}


@pytest.mark.parametrize(
    "answers",
    [
        OF_CUDA_12,  # within a major version, a driver may be older than the libraries
        OF_CUDA_12 | {"capability": "70", "driver": 13000},
        OF_CUDA_12 | {"capability": "100", "driver": 12080, "nvrtc": (12, 8)},
        {"capability": "75"},
        {"capability": "120"},
        {"runtime": 12090},
        {"nvrtc": (12, 4), "cublas": "12.4.5"},
        {"cublas": UsageError("device cuda finds no cuBLAS")},
        {"mode": 3},
    ],
)
def test_a_gpu_is_taken_with_any_libraries_that_it_and_its_driver_can_run(cupy, answers):
    vars(cupy).update(answers)
    assert find("cuda") == Device("cuda", cupy)


@pytest.mark.parametrize(
    ("answers", "line"),
    [
        (
            {"capability": "70"},
            "GPU 0 has compute capability 7.0, but CUDA 13 needs 7.5 or later; "
            "pip uninstall cupy-cuda13x nvidia-nccl-cu13, then pip install 'mpitrain[cuda12]'",
        ),
        (
            {"capability": "70", "runtime": 12090},
            "CuPy has loaded NVRTC 13 and cuBLAS 13, but GPU 0 has compute capability 7.0, which needs CUDA 12; "
            + CUDA_12,
        ),
        (
            OF_CUDA_12 | {"nvrtc": (13, 0)},
            f"CuPy has loaded NVRTC 13, but the driver supports only CUDA 12.4; {CUDA_12}",
        ),
        (
            OF_CUDA_12 | {"cublas": "13.1.0"},
            f"CuPy has loaded cuBLAS 13, but the driver supports only CUDA 12.4; {CUDA_12}",
        ),
        (
            {"capability": "100", "nvrtc": (12, 6)},
            "CuPy has loaded NVRTC 12.6, but GPU 0 has compute capability 10.0, which needs 12.8 or later; "
            "pip install --upgrade 'cupy-cuda13x[ctk]'",
        ),
        (
            {"nvrtc": RuntimeError('Failure finding "libnvrtc.so"')},
            "device cuda finds no NVRTC; load the cluster's CUDA module, or install CuPy with its extra [ctk]",
        ),
        (
            {"count": OLD_DRIVER, "driver": 12040},
            "the driver supports only CUDA 12.4, and is too old for this CuPy (cudaErrorInsufficientDriver); "
            f"update the driver, or, {CUDA_12}",
        ),
        (
            {"count": OLD_DRIVER, "driver": 11080},
            "the driver supports only CUDA 11.8, and is too old for this CuPy (cudaErrorInsufficientDriver); "
            "update the driver",
        ),
    ],
)
def test_a_gpu_a_driver_and_libraries_that_do_not_fit(cupy, answers, line):
    vars(cupy).update(answers)
    assert refused(find, "cuda") == line


def test_a_gpu_that_is_unavailable_is_refused_only_in_exclusive_mode(cupy):
    cupy.use = CUDARuntimeError("cudaErrorDevicesUnavailable", 46)
    with pytest.raises(CUDARuntimeError):
        find("cuda")
    cupy.mode = 3
    assert refused(find, "cuda") == (
        "GPU 0 is in exclusive mode, and another process has it; start one rank a GPU, or all ranks in one process by "
        "--virtual, or share the GPU through NVIDIA's MPS"
    )


def test_no_cupy(monkeypatch):
    monkeypatch.setitem(sys.modules, "cupy", None)
    assert refused(find, "cuda") == (
        "device cuda needs CuPy, which cannot be imported: import of cupy halted; None in sys.modules; "
        "pip install 'mpitrain[cuda]', or 'mpitrain[cuda12]' for CUDA 12 or a V100"
    )


@pytest.mark.parametrize(
    ("count", "what"),
    [
        (OLD_DRIVER, "cudaErrorInsufficientDriver: no driver"),
        (0, "CUDA counts 0 devices"),
    ],
)
def test_no_gpu(cupy, count, what):
    vars(cupy).update(count=count, driver=0)
    assert refused(find, "cuda") == f"device cuda finds no GPU: {what}; {NO_GPU}"


def test_unknown():
    assert refused(find, "tpu") == "no device 'tpu': expected one of cpu, cuda, emulated"


@pytest.mark.parametrize("name", ["cpu", "emulated"])
def test_tensor_cores_are_a_gpus(name):
    assert refused(find(name).check_tf32) == (
        f"precision tf32 needs tensor cores of compute capability 8.0 or later, {name} has none"
    )
