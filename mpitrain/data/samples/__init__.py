"""What training sees of a data set, wherever it came from. Nothing here reads a data file.

protocols.py       what all samples offer          labelled.py    images, series and features with targets
batch.py           a batch with its masks          adapters.py    a program's own data
schema.py          shape, scaling and classes      report.py      how the data were read, for people
preprocessing.py   what a published model expects  shuffle.py     which rank gets which sample
settings.py, tokenizer_files.py                    the files from which a preprocessing is read
table_keys.py, field_keys.py, encoding_keys.py     the keys that each family of readers adds to a schema
normalise.py, scaling.py, augment.py               what is done to the numbers of a batch
"""
