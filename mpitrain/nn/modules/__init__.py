"""Modules: the user writes the forward, which calls layers, and a tape finds the backward."""
