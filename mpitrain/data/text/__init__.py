"""Text and chats: from files or cells to the tokens that a model gets.

corpus.py       readers of plain text and token files       windows.py      samples for the next token
tokenizer.py    bytes, or a tokenizer of Hugging Face       whole_text.py   samples for models such as BERT
chats.py        samples whose loss is that of the answers:  chat_records.py gives messages, chat_checks.py checks them,
                chat_template.py gives tokens, sandbox.py runs the template
sequences.py    samples of a few sequences of ids, as in chats.py, tags.py, matching_texts.py and preferences.py
"""
