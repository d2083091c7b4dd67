"""Training, in the order of its imports: command, loop, trainer, batches and store, description.

docs/explanation/architecture.md follows one run through them.
"""
