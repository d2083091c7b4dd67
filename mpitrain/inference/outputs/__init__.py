"""The files that `predict` writes: prediction_output.py chooses between a table, an array and NetCDF."""
