"""How replicas learn from each other: one file for each way.

A strategy owns the vector of the trainable parameters, and gets gradients that are already scaled. It never hears of
masks, frozen parameters, other learners or copies on other ranks. So every strategy, a user's too, works with them.
"""
