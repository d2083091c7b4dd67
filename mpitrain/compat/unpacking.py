"""A record that two releases have offered with different numbers of fields.

    kernel, stride, padding, dilation = layer.window          # up to 0.4.0
    kernel, stride, padding, dilation, mode = layer.window    # since 0.5.0

Only the caller's bytecode says which one a program expects. No other record should ever need this: make a new field an
attribute beside the tuple, as `Evaluation` does.
"""

import sys
from opcode import opname


def is_unpacked_into(count: int) -> bool:
    """Return whether an assignment to exactly `count` names has called the `__iter__` that calls this function."""
    frame = sys._getframe(1).f_back
    if frame is None:
        return False
    operation, argument = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 2]
    return opname[operation] == "UNPACK_SEQUENCE" and argument == count
