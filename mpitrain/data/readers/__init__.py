"""A reader for each kind of file but text. `catalogue.py` lists them all, and `recognise.py` chooses one.

A reader knows nothing of ranks. It hands tasks to a `Team`, which is one process, or all ranks of a world
(`training/command/preparation.py`). So every rank runs the reader, and must make the same calls of the team; a task
must not call the team or the cache. What is prepared must not depend on the number of ranks. Raise `cache.VERSION` when
a reader makes something else of the same file. Stored runs must go on reading what they read. So a reader stores each
decision in the schema, or asks a rule of `editions`, and later reads follow that. All that a file unpacks to passes
`base/files/unpack_limit.py`.

Files of fields take one more way, in `data/readers/simulations/`: xarray surveys their labels into the cache, the axes
get their roles, and ranks read slabs without xarray. Only `labels.py` imports it there. A schema without `field_axes`
is read by names and places, as in 0.5.0. New layouts go through `from_xarray`, not into a new reader.

A new format needs a reader, a line in `catalogue.FORMATS`, a rule in `recognise.py`, and an entry in
`tests/fuzz/fuzz.py`.
"""
