"""The colours of slides. They stand apart from slide.py, since a page has them without matplotlib."""

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#8a6d3b", "#332288", "#e69f00", "#56b4e9")
FAINT, LINE, WRONG = "#4d5761", "#b8c0c8", "#b3261e"
