"""Tables: from a file of cells to samples.

source.py      a file gives batches of cells, column by column. opening.py chooses the module of its format
delimited.py   CSV: layout.py finds the header, lines.py cuts a file into pieces, and csv_cells.py parses each
table.py       the files of a table: rows.py leaves totals out, and columns.py says what each column holds
prepare.py     the team turns all cells into one array in the cache (cells.py and dates.py know the spellings)
read.py        chooses what the table is: features.py, ratings.py, texts, chats or UCR's series
"""
