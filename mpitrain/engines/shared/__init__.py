"""The engine for ranks of one node: schedules run through memory that all ranks share.

staging, lowering   a schedule as waits, copies, reductions and posts: for ordinary arrays, and for those of the arena
tables              these as a table for one size and type
protocol            how ranks synchronise, and the interpreter that defines the executor
channel, engine     calls in order, with their errors; how a collective gets its table
forks               a forked child gets its own copy of the arrays

The executor returns to Python after 100 us in one wait, so that other works move on and signals are handled. It also
does for an operation that only NumPy knows, and for an error. It can go on at any row of its table.
"""
