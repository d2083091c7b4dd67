"""What a training refuses, and how it finds a fault's cause. A check leaves all state as it was.

when                    the caller                     what is checked
before anything exists  assemble                       model_on_mesh.py, capacity.py
before the first step   BoundLearner._set_up           same_model.py
in the first passes     Passes.probe                   coupling_probes.py, which uses coupling_trial.py
after each step         Trainer._check_after_step      diagnosis.py, if the loss or the gradient is not finite
after steps 1, 2, 4 ... BaseTrainer._count_steps       same_model.py: the learning rates
before a save           loop/checks.py                 hardware.py
at a resume             loop/edits.py                  trial.py, which uses readings.py
in a program's tests    mpitrain.testing               first_difference.py
"""
