"""Text for a model that reads it as a whole, such as BERT: texts with labels, and masked words.

    one text       [CLS] a good film [SEP] [PAD] [PAD]
    a pair         [CLS] is it good [SEP] yes [SEP]        token types 0 0 0 0 0 1 1
    masked words   [CLS] a [MASK] film and a [SEP]         targets - - good - - - -

Of each window's tokens 15 % are to be predicted. Of those, 80 % become [MASK], 10 % a random token, and 10 % stay
(J. Devlin et al.: BERT, 2019, section 3.1).
"""

from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.labelled import WholeTexts
from mpitrain.data.samples.preprocessing import LONGEST_TEXT
from mpitrain.data.samples.protocols import Converted, Indices, Rows, positions
from mpitrain.data.samples.shuffle import hashed
from mpitrain.data.text.tokenizer import Frame, ModelTokenizer
from mpitrain.data.text.windows import Text
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

CHOSEN = 0.15
AT_ONCE = 1 << 18  # texts whose lengths are looked at together


def check_room_for_text(length: int, frame: Frame) -> None:
    """Raise `UsageError` if the special tokens leave no room for a token of each text in `length` tokens."""
    if length < (least := frame.added + frame.texts):
        raise UsageError(f"--sequence {length}: expected {least} or more, since {frame.added} are special tokens")


def longest_text(request: Request, default: int) -> int:
    """Return the number of tokens after which a sample is cut: `default` in a new training without --sequence.

    A run pads to the longest text that it was trained on, but other texts may be longer than that.
    """
    schema = request.schema
    if schema is None:
        return request.sequence(default)
    if request.purpose == "train" or schema.preprocessing is None:
        return schema.shape[0]
    return schema.preprocessing.cut or schema.shape[0]


def framed(request: Request, ids: np.ndarray, parts: list[Rows], tokenizer: ModelTokenizer) -> list[Converted]:
    """Return texts as the rows of `WholeTexts`. Call it on the whole team.

    Each part has a row for each sample: where its text begins and ends in `ids`, and for a pair the same of the second.
    """
    frame = tokenizer.frame(parts[0].shape[1] // 2)
    if not tokenizer.token_types:
        frame = Frame(tuple((piece, 0) for piece, _ in frame.pieces))
    most = longest_text(request, tokenizer.longest or LONGEST_TEXT)
    check_room_for_text(most, frame)

    def measure() -> tuple[int, int]:
        longest = cut = 0
        for spans in (part[start : start + AT_ONCE] for part in parts for start in range(0, len(part), AT_ONCE)):
            lengths = (spans[:, 1::2] - spans[:, 0::2]).sum(axis=1) + frame.added
            longest, cut = max(longest, int(lengths.max())), cut + int((lengths > most).sum())
        return longest, cut

    longest, cut = request.once(measure)
    if cut:
        remedy = "" if request.schema or most == tokenizer.longest else "; --sequence sets the length"
        request.note(f"{counted(cut, 'text')} cut to {most:,} tokens (the longest has {longest:,}){remedy}")
    least = request.schema.shape[0] if request.schema else request.options.sequence or frame.added + frame.texts
    length = min(most, max(longest, least))
    return [Converted(part, partial(_rows, ids, frame, length, tokenizer.padding)) for part in parts]


def _rows(ids: np.ndarray, frame: Frame, length: int, padding: int, spans: np.ndarray) -> np.ndarray:
    rows = np.full((len(spans), length), padding | WholeTexts.PADDING, np.int64)
    for row, bounds in zip(rows, spans.astype(np.int64).tolist(), strict=True):
        texts = [ids[start:stop] for start, stop in zip(bounds[0::2], bounds[1::2], strict=True)]
        tokens, types = frame.around(_truncated(texts, length - frame.added))
        row[: len(tokens)] = tokens | types << WholeTexts.TYPE_SHIFT
    return rows


def _truncated(texts: list[np.ndarray], room: int) -> list[np.ndarray]:
    """Cut the ends off until the texts fit. Of two the longer goes first, as in transformers' "longest_first"."""
    if len(texts) == 1:
        return [texts[0][:room]]
    first, second = texts
    shorter = min(len(first), len(second), room // 2)
    kept = room - shorter if len(first) > len(second) else shorter
    return [first[:kept], second[: room - min(kept, len(first))]]


@dataclass(frozen=True, eq=False)
class MaskedText(Text):
    """Windows of a text between special tokens, in which some tokens are hidden. Only those have a target."""

    _: KW_ONLY
    tokenizer: ModelTokenizer

    @property
    def step(self) -> int:
        """The tokens of the text in one window."""
        return self.sequence - self.tokenizer.frame(1).added

    @property
    def span(self) -> int:
        """The tokens of the text that one window needs: none beyond its own."""
        return self.step

    def batch(self, indices: Indices) -> Batch:
        """Return these windows to train on, masked as in the first epoch of a run with seed 0."""
        return self.batch_of_epoch(indices, 0, 0)

    def batch_of_epoch(self, indices: Indices, seed: int, epoch: int) -> Batch:
        """Return these windows to train on. What is masked depends on `seed`, `epoch` and the window alone."""
        windows = positions(indices, self.count)
        return self._masked(windows * self.stride, hashed(1, seed, epoch, windows))

    def test_batch(self, indices: Indices) -> Batch:
        """Return these held-out windows, always masked alike."""
        windows = positions(indices, self.test_count)
        return self._masked(self.train_bytes + windows * self.step, hashed(0, windows))

    def _masked(self, starts: np.ndarray, keys: np.ndarray) -> Batch:
        tokenizer, ids = self.tokenizer, np.empty((len(starts), self.sequence), np.int64)
        for row, window in zip(ids, self._read(starts), strict=True):
            row[:] = tokenizer.frame(1).around([window])[0]
        lots, ways, others = (hashed(keys[:, None], draw, np.arange(self.sequence)) for draw in range(3))
        words = ~np.isin(ids, tokenizer.special_ids)
        ranks = np.where(words, lots, np.iinfo(np.uint64).max).argsort(axis=1, kind="stable").argsort(axis=1)
        chosen = words & (ranks < np.maximum(1, np.round(CHOSEN * words.sum(axis=1, keepdims=True))))
        random = (others % np.uint64(min(tokenizer.known, self.classes))).astype(np.int64)
        shown = np.select([ways % 10 < 8, ways % 10 == 8], [tokenizer.id_of("mask_token"), random], ids)
        return Batch(np.where(chosen, shown, ids), np.where(chosen, ids, IGNORED), None, chosen)
