"""Published models in the layout of Hugging Face's transformers: in, and out again.

name or folder --hub.py--> source.py --a family--> network, and its table of names --model.py--> lazy weights
                                                                                  --export.py-> a folder again

On the way in, adapter.py reads an adapter of PEFT, and vocabulary.py adds rows for a larger tokenizer. lora.py gives a
network adapters to train.

hub.py       a name becomes a folder; rank 0 does this (training/command/pretrained.py)
decoders.py  a family reads config.json into the one decoder (decoder.py) or encoder (encoder.py)
tasks.py     the model's record of each task: head, loss, export; data/tasks.py has that of its data
names.py     an entry of the table makes a lazy array of the mapped tensors; the export reads it backwards
nn/layout.py asks those arrays for the slices that a rank holds, as it asks a checkpoint

Meshes, strategies and devices know nothing of families. A family reads each setting through `Settings`, which refuses a
value that is not implemented, and reports a setting that nobody has read.
"""
