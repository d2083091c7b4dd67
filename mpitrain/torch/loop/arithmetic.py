"""Know on what the bits of a reproducible loop depend.

No name says that: MKL chooses its kernels by the processor's maker, and oneDNN by features that PyTorch omits.
So we name the processor, and compute a fixed product and a convolution.
"""

import re
import zlib
from typing import NamedTuple

import torch

from mpitrain.base.process.resource_limits import cpu_model


class Arithmetic(NamedTuple):
    """The `library` and its `threads` in words, the `processor`, and a `checksum` of the fixed results."""

    library: str
    threads: str
    processor: str = ""
    checksum: str = ""

    @classmethod
    def here(cls, threads: int | None) -> "Arithmetic":
        """Return that of this process, for a loop with so many threads."""
        library = f"PyTorch {torch.__version__} on {torch.backends.cpu.get_cpu_capability()}"
        return cls(library, f"{threads} thread{'s' * (threads != 1)}", cpu_model(), _checksum())

    @classmethod
    def parse(cls, text: str) -> "Arithmetic":
        """Return the reverse of `str`. Formats before 15 have neither a processor nor a checksum."""
        found = re.fullmatch(r"(.*?)(?: \((.*), checksum (\w+)\))? with (\w+ threads?)", text)
        return cls(text, "") if found is None else cls(found[1], found[4], found[2] or "", found[3] or "")

    def __str__(self) -> str:
        details = f" ({self.processor}, checksum {self.checksum})" if self.checksum else ""
        return f"{self.library}{details} with {self.threads}"

    def differs_from(self, other: "Arithmetic") -> str:
        """Return whether the bits "will" differ from an earlier one's, or "may"; "" if nothing says so."""
        if (self.library, self.threads) != (other.library, other.threads) or other.checksum not in ("", self.checksum):
            return "will"
        return "" if other.processor in ("", self.processor) else "may"


def _checksum() -> str:
    """Return a checksum of a product and a convolution in float32. It leaves PyTorch as it was."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            numbers = (torch.arange(64 * 576, device="cpu") * 7919 % 1009 - 504).float() / 1009
            matrix, images, filters = numbers.view(64, 576), numbers.view(4, 16, 24, 24), numbers[:2304]
            results = matrix @ matrix.flip(1).T, torch.nn.functional.conv2d(images, filters.view(16, 16, 3, 3))
    finally:
        torch.set_num_threads(threads)
    return f"{zlib.crc32(b''.join(one.numpy().tobytes() for one in results)):08x}"
