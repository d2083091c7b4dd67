"""Forward-only passes: evaluation.py scores the held-out samples, and prediction.py computes outputs."""
