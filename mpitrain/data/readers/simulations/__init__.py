"""Many files of arrays with a time axis, from their paths to samples.

file_sets.py      what each file holds, and the steps of a variable in all of them, read lazily
timeline.py       which steps are one simulation, and where its gaps are; calendars.py converts their times
variables.py      which axes are time, ensemble and space; all variables on one grid
forecasts.py      with --lead: windows over the steps, the hold-out, the statistics
joined_files.py   without it: the files as one store of samples
"""
