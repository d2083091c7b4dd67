"""What the results rest on, a line each, with where it is from."""

from functools import cache
from typing import NamedTuple

from mpitrain.interconnect import Network, read

# What Horovod's authors have published of their benchmarks.
#
# Sergeev and Del Balso, Horovod: fast and easy distributed deep learning in TensorFlow, arXiv 1802.05799
# Horovod's README until October 2017 (pull request 44), until 2018, and docs/benchmarks of today

NETWORK = "horovod"
"""The preset: `mpitrain/interconnect/presets/horovod.toml`."""

BATCH = 64
"""Images a GPU in each step."""

IMAGES_A_SECOND = {"inception3": 134.4, "resnet101": 119.4, "vgg16": 130.9}
"""Of one GPU alone, batch 64: README until October 2017."""

EFFICIENCY = {
    16: {"inception3": 2022.6 / 16 / 134.4, "resnet101": 1746.2 / 16 / 119.4, "vgg16": 1787.4 / 16 / 130.9},
    128: {"inception3": 0.90, "resnet101": 0.90, "vgg16": 0.79},
    512: {"inception3": 0.90, "resnet101": 0.90, "vgg16": 0.68},
}
"""By GPUs: images a second of all, over those of as many alone. 16: README until October 2017, with RDMA and NCCL; 128:
README until 2018; 512: docs/benchmarks."""

OTHER_BATCH = {"gpt2": 8}
"""Samples a GPU where 64 are no sensible number: our choice, nothing is published."""


@cache
def _machine() -> Network:
    return read(NETWORK)


def is_machine(network: Network) -> bool:
    """Whether it is theirs, in every number."""
    return network == _machine()


class Assumption(NamedTuple):
    """`options`: those of the command by whose defaults it holds."""

    told: str
    source: str
    options: tuple[str, ...] = ()


MODEL = (
    Assumption("the time of a layer is in proportion to its flops; backward has twice as many as forward", "assumed"),
    Assumption("gradients are float32; those of a layer are ready when its backward ends", "assumed"),
    Assumption(
        "there is one exchange at a time, and it does not slow down computing",
        "assumed; arXiv 2006.10103 found up to 15 %",
    ),
    Assumption("no rank is ever late; filling and agreeing on buckets takes no time", "assumed"),
)
"""On any network."""

NOT_MODELLED = Assumption("speeds, stragglers and faults in the interconnect's file are ignored", "not modelled")

BOUND = Assumption("≤: an upper bound, as if all ranks that can share a link always did", "analysis/price")

RATES = ("speed", "samples")
MACHINE = (
    Assumption("4 GPUs a server share a port of 25 Gb/s RoCE", "Horovod, docs/benchmarks"),
    Assumption("1024 of 1106 bytes on the wire are data", "RoCE v2's headers at its MTU of 1024, and Ethernet's"),
    Assumption("9.6 us a message between servers, 5.7 us within", "NCCL, src/graph/tuning.cc: ring, Simple, NET, PCI"),
    Assumption("12 GB/s within a server", "NCCL, src/graph/topo.h: PCI_BW"),
    Assumption("summing reads two numbers and writes one, at 732 GB/s", "NVIDIA: Tesla P100"),
    Assumption(
        "a GPU alone trains on 134.4 images/s (inception3), 119.4 (resnet101), 130.9 (vgg16)",
        "Horovod's README, 2017",
        RATES,
    ),
    Assumption("resnet50 and gpt2 run at as many flops per second as resnet101", "assumed: none published", RATES),
    Assumption("64 images a GPU", "Horovod, docs/benchmarks", ("batch",)),
    Assumption("8 sequences of gpt2 a GPU", "assumed: none published", ("batch",)),
    Assumption("a ring through all GPUs, server by server", "arXiv 1802.05799", ("algorithm",)),
    Assumption("buckets of 64 MiB", "Horovod, docs/tensor-fusion", ("bucket_bytes",)),
    Assumption(
        "a bucket is sent when it is full; Horovod sends every 5 ms, full or not",
        "simplified: --cycle 0.005",
        ("cycle",),
    ),
)
"""On that of Horovod's benchmarks."""
