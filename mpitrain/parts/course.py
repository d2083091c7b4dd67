"""The course's exercises and their marking. The core uses nothing of it."""

FOLDERS = ("teach",)
COMMANDS = ("teach",)
