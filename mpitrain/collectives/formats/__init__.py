"""Schedules in the files of other programs: the XML of MSCCL in and out, and GOAL out.

`msccl_import.py` runs the instructions on symbolic values, and `dataflow.py` makes steps of them.
These are proved like any algorithm. But the reader itself must refuse a race, which one order of the steps would hide.
"""
