"""A learner's weights: their initial values, a program's writes into them, and their storage.

learner_state.py    the state of one learner on one rank; read this first
initial.py          the initial weights: start.py, matching.py, outer_layers.py, token_tables.py
write_watch.py      a program's writes between two steps: masters.py; those within a step: step_writes.py
layer_state.py      the state that custom layers keep on `self`: exported_state.py, inherited_state.py
saving.py           the arrays of a checkpoint: loading.py, custom_state.py
survivors.py        the weights of virtual ranks that have crashed
"""
