"""Files of fields, from their paths to samples.

file_sets.py      which files there are, what each holds, and how one is opened
parts.py          which of them are trained on, and which are held out
labels.py         what xarray finds of a variable: its coordinates, and what they say of its axes
survey.py         that, of all files, in the cache
axis_roles.py     which axes are time, space, members and channels; how they meet those of a run
tiles.py          files that are pieces of one field, along any coordinate
timeline.py       which steps are one simulation, and where its gaps are; calendars.py converts their times
steps.py          the steps of a variable in all files as rows, read lazily
variables.py      all variables on one grid; units.py compares their units
forecasts.py      with --lead: windows over the steps and the hold-out; scales.py measures them
joined_files.py   without it: the files as one store of samples
output_labels.py  the coordinates and attributes that predictions get; forecast_labels.py adds the dates
"""
