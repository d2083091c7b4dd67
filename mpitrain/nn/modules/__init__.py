"""Modules: the user writes the forward, which calls layers, and a tape finds the backward.

- Layers import nothing of modules.
- There is no global state: the open tapes are a context variable, so each thread and virtual rank has its own.
- Nothing on a tape refers to its recording, so no step needs the garbage collector.
- A module that has blocks is never put into a `Wrapper`, where the strategy would not find them.
- A collective is one entry of the tape on all ranks, and its backward is never skipped.
"""
