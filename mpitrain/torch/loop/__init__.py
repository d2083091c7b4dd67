"""A user's PyTorch loop as a run of ours.

state.py  -->  run.py  -->  training/loop/life.py               when to save, as for `fit`
                  |-->  objects.py  -->  values.py              what is saved
                  +-->  passes.py   -->  batches.py, buffers.py, tree.py, exchange.py     the gradient of a step
"""
