"""The files of a run: its folder, its checkpoints, and their older formats."""
