"""Checks that refuse a wrong training or find the cause of a fault. A check leaves all state as it was.

when                          the caller                      the check
before vectors are allocated  assemble                        model_on_mesh.py, capacity.py
before the first step         BoundLearner._set_up            same_model.py, which uses trial.py
for snapshots of --survive    RunLife.check_room              capacity.py
in the first steps            Passes, StepLearner.learn       coupling_probes.py, which uses coupling_trial.py
after each step               Trainer._end_step,              diagnosis.py, if the loss or the gradient is not finite
                              StepLearner.learn
after an evaluation           TrainingLoop._evaluate          diagnosis.py, if the held-out loss is not finite
after steps 1, 2, 4 ... last  BaseTrainer._count_steps        same_model.py: the learning rates
at a start, evaluation, save  HardwareChecks, loop/checks.py  hardware.py; same_model.py: the learning rates
at a start, save or resume    ProgramTrials, loop/edits.py    trial.py, which uses readings.py
for a file of weights         BaseTrainer.weights, state_of   same_outputs.py: which attributes the outputs need
in a program's tests          mpitrain.testing                first_difference.py
"""
