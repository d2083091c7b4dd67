"""Inference on many ranks: where the weights are, which rank computes which samples, and results in their order."""
