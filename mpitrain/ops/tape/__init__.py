"""Automatic differentiation of NumPy code, in reverse mode. It knows arrays only; nn/modules/ joins it to layers.

    traced.py      an array that knows its place on a tape, and takes over NumPy's functions; the base of split arrays
    primitive.py   an operation with a rule for each operand: compute it, and record it
    rules/         the table: what each function of NumPy does with traced arrays
    rows.py        which sample each row belongs to, after rules have moved rows
    tape.py        the list of what was recorded
    backward.py    goes through that list from its end
    grad.py        `grad` and `value_and_grad`

Rules are written with the same functions that they differentiate. So they run on any device, and an outer tape can
record the backward of an inner one: that is a second derivative (as in Autograd; Maclaurin 2016, chapter 4).
"""

from mpitrain.ops.tape import methods as methods  # fills the table, and gives traced arrays their operators
