"""A network as an ONNX file.

array.py        arrays that note what is done to them, by the rules of one table
functions.py    its rules for NumPy and the tape; layers.py has those for layers
graph.py        the nodes that the rules write; which constants follow the size of the batch
export.py       records a forward, and runs the file before it is written
"""
