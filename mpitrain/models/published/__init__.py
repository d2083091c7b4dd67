"""Published models in the layout of Hugging Face's transformers: in, and out again.

name or folder --hub.py--> source.py --a family--> network, and its table of names --model.py--> lazy weights
                                                                                  --export.py-> a folder again

On the way in, adapter.py reads an adapter of PEFT, and vocabulary.py adds rows for a larger tokenizer. lora.py gives a
network adapters to train.
"""
