"""Domain decomposition: each rank holds a slab of every sample, along its first spatial axis.

    slabs.py      which rows a rank holds, and the one function that exchanges halos
    array.py      an array that knows that it is split; rules/ say what each function of NumPy does with it
    layers.py     what each layer does with it; windows.py has the geometry of convolutions and pooling
    edges.py      spares most convolutions a copy of their slab
    reading.py    samples of which a rank reads only its slab

Parameters are the same on all slabs, and the strategy sums their gradients with those of the data parallel ranks.
An array that is not split, such as a mean over the field, is the same on all slabs. Its gradient is not: each rank has
a part of it, and the parts add up.

A slab follows from the length of its axis alone, so arrays of one length meet in equal ranges. All slabs must take the
same branches: decide by whole shapes, never by a slab's size or numbers. `mapped` and `flattened` look inside a split
array; code that must not mistake the slab for the whole passes `local=False`.
"""
