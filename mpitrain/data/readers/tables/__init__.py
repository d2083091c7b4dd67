"""Tables: from a file of cells to samples.

formats.py, delimited.py   a file gives batches of cells, column by column       (layout.py finds a CSV's header)
columns.py                 a sample of the cells says what each column holds     (cells.py knows the spellings)
prepare.py                 the team turns all cells into one array in the cache
read.py                    chooses what the table is: features.py, ../ratings.py, texts or UCR's series
"""
