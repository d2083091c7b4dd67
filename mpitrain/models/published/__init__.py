"""Published models in the layout of Hugging Face's transformers: in, and out again.

name or folder --hub.py--> files.py --a family--> network, and its table of names --model.py--> lazy weights
                                                                                  --export.py-> a folder again
"""
