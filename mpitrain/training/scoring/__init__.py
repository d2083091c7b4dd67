"""Passes without a backward: evaluation.py scores the held-out samples, and prediction.py computes outputs."""
