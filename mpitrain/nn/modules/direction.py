"""What `Module.forward` calls in the place of masks.py."""

from collections.abc import Callable
from typing import Any

Code = Callable[[Any], Any]


def from_forward_input(code: Code, mask: Any) -> Code:
    """Return a module's `code` as it is."""
    return code
