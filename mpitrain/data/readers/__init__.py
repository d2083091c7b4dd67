"""A reader for each kind of file but text. `catalogue.py` lists them all, and `recognise.py` chooses one."""
