"""Measuring: ways to do one thing take turns, are checked, and become tables and pictures."""
