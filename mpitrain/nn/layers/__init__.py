"""The layers that have a backward of their own: one kind in each file."""
