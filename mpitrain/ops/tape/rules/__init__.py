"""The table of the tape: for each function of NumPy a primitive with its rules, or a composition of such."""
