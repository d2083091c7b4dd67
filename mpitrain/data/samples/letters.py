"""Texts in the letters of a model for speech, and back. A letter is a token of its vocabulary, such as "a" or "ch"."""

import re
import unicodedata
from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np

from mpitrain.data.samples.preprocessing import BLANK, SPACE


class Speller:
    """Cuts words into the `known` letters, the longest first, as transformers does; and into code points else.

    Unless it goes `by_tokens`, each code point of the composed form (NFC) is a letter.
    """

    def __init__(self, known: Sequence[str], by_tokens: bool):
        cased = "".join(letter for letter in known if len(letter) == 1)
        self._in_case = str.upper if cased.isupper() else str.lower if cased.islower() or not known else str
        self._known = frozenset(known) - {BLANK} if by_tokens else frozenset()
        long = sorted((letter for letter in self._known if len(letter) > 1), key=len, reverse=True)
        self._letter = re.compile("|".join([*map(re.escape, long), "."]), re.DOTALL)

    def letters(self, word: str) -> list[str]:
        """Return the letters of a word as it stands, if the model has all; else of a form of Unicode that it has."""
        for form in (word, unicodedata.normalize("NFC", word), unicodedata.normalize("NFD", word)):
            if all(letter in self._known or is_sign(letter) for letter in self._cut(form)):
                return self._cut(form)
        return self._cut(unicodedata.normalize("NFC", word))

    def _cut(self, word: str) -> list[str]:
        word = self._in_case(word)
        return self._letter.findall(word if "\u2019" in self._known else word.replace("\u2019", "'"))


def is_sign(letter: str) -> bool:
    """Return whether a letter is punctuation, a symbol or a control character."""
    return len(letter) == 1 and unicodedata.category(letter)[0] in "PSC"


def transcribed(letters: Sequence[str], logits: np.ndarray) -> str:
    """Return the text of the most likely of the `letters` in each frame of `logits` (frames, letters)."""
    return text_of_letters(letters, [best for best, _ in groupby(logits.argmax(axis=1).tolist())])


def text_of_letters(letters: Sequence[str], numbers: Any) -> str:
    """Return the text that the `letters` with these `numbers` spell."""
    return " ".join("".join(letters[one] for one in numbers if letters[one] != BLANK).replace(SPACE, " ").split())
