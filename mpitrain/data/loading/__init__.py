"""What all readers share, from a request to samples.

request.py    the path, the options and the notes of one reading
folders.py, class_folders.py, text_files.py, chunked.py    files as people keep them
cache.py      what had to be parsed becomes mapped arrays, made by a team (team.py)
assemble.py   arrays become samples: holdout.py splits them, fitting.py fits them to a run, resize.py to a model
"""
