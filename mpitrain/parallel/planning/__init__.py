"""The planner: how ranks should share a training, found without running it.

Its guide is docs/guides/share-a-model-between-ranks.md.

job.py        the question; training/trainer/auto_mesh.py makes it of a run's options
work.py       what a rank of a mesh computes, sends and keeps for one sample, by parallel/survey.py
stages.py     the layers and parameters of each stage of a pipeline
machine.py    what exchanges cost, by the prices of `analysis/price`
timing.py     the time of a step, on the clock of `analysis/scaling/step.py`
memory.py     its peak of memory
search.py     the fastest choices that fit
"""
