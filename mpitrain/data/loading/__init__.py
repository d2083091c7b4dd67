"""The steps that turn a path and its options into samples, for files of any format.

request.py    the path, the options and the notes of one reading; folders.py finds its files
cache.py      what had to be parsed becomes mapped arrays, made by a team (team.py); chunked.py reads others in place
assemble.py   arrays become samples: holdout.py splits them, fitting.py fits them to a run, resize.py to a model
"""
