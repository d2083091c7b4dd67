"""What the installed PyTorch offers to backends in Python."""

import torch

HAS_BACKEND_REGISTRY = torch.__version__ >= "2.14"  # which compares as a version, not as a text
"""Whether gloo is a registered backend like any other, and `monitored_barrier` takes all groups for CPUs."""
