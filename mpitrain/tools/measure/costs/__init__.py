"""A model of what calls cost on this machine: `calibrate` fits it, and `bench --predict` holds it against measurements.

parts.py   a schedule as what each rank does between two waits, and which memory that touches
terms.py   what is counted and moved in the parts, along the chain of them that takes longest
model.py   the cost of each term, and its fit to measured times
file.py    calibration.json
"""
