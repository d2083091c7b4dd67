"""A network as an ONNX file.

array.py        arrays that note what is done to them, by the rules of one table
functions.py    its rules for NumPy and the tape; layers.py has those for layers
graph.py        the nodes that the rules write; which constants follow the size of the batch
export.py       records a forward, and runs the file before it is written

- An array takes NumPy's calls, as a split field does, and writes a node for each (`array.py`). The numbers of an
  example give shapes and types. Code must not read them, since its decisions would be wrong for other inputs.
- `functions.py` and `layers.py` have the rules. What the tape composes of its primitives needs none. A layer is written
  by its operator, else by its declared definition; a custom one runs its forward.
- The forward is recorded twice, with 2 samples and with 3. Constants that differ are computed from the size of the
  batch (`graph.py`). `export.py` then checks the file (docs/guides/inference.md).
"""
