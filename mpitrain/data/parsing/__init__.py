"""What the readers of files share.

class_folders.py, text_files.py, datasets.py    files as people keep them
stores.py       HDF5 and Zarr: packed_chunks.py measures their arrays, and cf_conventions.py and times.py decode them
unlabelled.py   leaves out samples of arrays that have no target
"""
