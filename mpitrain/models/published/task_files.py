"""What an export writes for each task: the files that describe the inputs, and the settings of the head."""

import json
from typing import TYPE_CHECKING, Any

from mpitrain.base.files import decoded
from mpitrain.data.samples.preprocessing import BLANK, PROCESSOR, SPACE, UNKNOWN
from mpitrain.data.samples.schema import Schema
from mpitrain.models.published.files import SENTENCE_FILES, TOKENIZER_CONFIG, as_json

if TYPE_CHECKING:
    from mpitrain.models.published.model import Pretrained

Files = dict[str, bytes]


def plain_files(files: Files, model: "Pretrained", schema: Schema | None) -> Files:
    """Return the model's files without those of sentence-transformers, which describe another head."""
    return {name: content for name, content in files.items() if name not in SENTENCE_FILES}


def tag_files(files: Files, model: "Pretrained", schema: Schema | None) -> Files:
    """Return the files of a tagger. In training the first word had a space before it, as all others."""
    files = plain_files(files, model, schema)
    if '"ByteLevel"' in json.dumps(json.loads(model.preprocessing.tokenizer or "{}").get("pre_tokenizer")):
        settings = json.loads(decoded(files.get(TOKENIZER_CONFIG, b"{}")))
        files[TOKENIZER_CONFIG] = as_json(settings | {"add_prefix_space": True})
    return files


def vector_files(files: Files, model: "Pretrained", schema: Schema | None) -> Files:
    """Return the files with which sentence-transformers computes the vectors of the training."""
    own, trained = model.preprocessing, schema.preprocessing.cut if schema and schema.preprocessing else 0
    width = model.shapes()["embed.words.weight"][1]
    more = model.published.sentence_settings.files(width, trained or own.cut or own.longest)
    return files | {name: as_json(content) for name, content in more.items()}


def letter_files(files: Files, model: "Pretrained", schema: Schema | None) -> Files:
    """Return the files of a model that transcribes: its feature extractor, and a tokenizer of its letters."""
    settings = {
        "tokenizer_class": "Wav2Vec2CTCTokenizer",
        "processor_class": "Wav2Vec2Processor",
        "pad_token": BLANK,
        "unk_token": UNKNOWN,
        "word_delimiter_token": SPACE,
    }
    letters = {letter: number for number, letter in enumerate(model.classes)}
    return {PROCESSOR: files[PROCESSOR], TOKENIZER_CONFIG: as_json(settings), "vocab.json": as_json(letters)}


def label_settings(model: "Pretrained", schema: Schema | None) -> dict[str, Any]:
    """Return the names of the outputs, if they have any."""
    numbers = {name: number for number, name in enumerate(model.classes)}
    return {"id2label": dict(enumerate(model.classes)), "label2id": numbers} if numbers else {}


def class_settings(model: "Pretrained", schema: Schema | None) -> dict[str, Any]:
    """Return the classes, and how a pipeline turns outputs into scores: by softmax, by sigmoid, or not at all."""
    kind = model.published.config.get("problem_type") if model.has_published_classes else None
    if schema is not None:  # for several classes, softmax is the default
        kind = None if schema.classes else "regression"
    return label_settings(model, schema) | ({"problem_type": kind} if kind else {})


def letter_settings(model: "Pretrained", schema: Schema | None) -> dict[str, Any]:
    """Return the settings with which transformers computes the loss of the training."""
    return {"vocab_size": len(model.classes), "pad_token_id": model.classes.index(BLANK), "ctc_loss_reduction": "mean"}
