"""Runs that start from a pretrained model: config.py fetches it, and tables.py lets its tables of tokens grow."""
