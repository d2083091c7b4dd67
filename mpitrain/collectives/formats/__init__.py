"""Schedules in the files of other programs: the XML of MSCCL in and out, and GOAL out."""
