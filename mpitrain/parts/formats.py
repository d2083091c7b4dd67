"""Readers of users' files: tables, images, audio, arrays, fields and text."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.data.parsing.stores import linked_files as linked_files
    from mpitrain.data.readers.recognise import files_read as files_read
    from mpitrain.data.readers.recognise import recognise as recognise
    from mpitrain.data.text.tokenizer import definition_of as definition_of
    from mpitrain.data.text.tokenizer import tokenizer_of as tokenizer_of

FOLDERS = ("data.readers", "data.text", "data.parsing")
COMMANDS = ("data",)

offer_lazily(
    __name__,
    {
        "data.parsing.stores": "linked_files",
        "data.readers.recognise": "files_read recognise",
        "data.text.tokenizer": "definition_of tokenizer_of",
    },
)
