"""The files of a run: its folder, its checkpoints, and their older formats.

Only `Damaged` lets a run pass over a checkpoint. So read a run's files within `reading` or `checking` of damage.py.
"""
