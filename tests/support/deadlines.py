"""The one time limit of the tests. It ends a hang, and is never meant to be reached, however busy the machine is."""

LIMIT = 600
"""Seconds for which a test waits for a process, a thread or an event."""
