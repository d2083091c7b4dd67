"""What all readers share, from a request to samples.

request.py    the path, the options and the notes of one reading
folders.py, class_folders.py, text_files.py    files as people keep them
stores.py     HDF5 and Zarr: packed_chunks.py measures, chunked.py reads and cf_conventions.py decodes their arrays
unlabelled.py leaves out samples of arrays that have no target
cache.py      what had to be parsed becomes mapped arrays, made by a team (team.py)
assemble.py   arrays become samples: holdout.py splits them, fitting.py fits them to a run, resize.py to a model
"""
