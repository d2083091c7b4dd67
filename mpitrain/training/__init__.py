"""Training, in the order of its imports: command, loop, trainer, batches and store, description.

docs/architecture.md follows one run through them.
"""
