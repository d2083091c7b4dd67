"""A user's PyTorch loop as a run of ours. state.py has the public classes, and run.py the life of the run.

the start       first_values.py (a new run), loading.py and settings.py (a resume), assembly.py (the arguments)
the batches     batches.py, fingerprint.py, randomness.py, workers.py
the gradient    passes.py, with buffers.py and tree.py; summed by exchange.py, overlap.py or device_sum.py
what is saved   objects.py, wrappers.py, values.py, sections.py, frozen.py; checks.py compares it first
when            training/loop/life.py, as for `fit`
"""
