"""Small made-up files as users have them: a table of plants, a folder of photos, a tokenizer."""

import json

import numpy as np

HEADER = ["id", "height", "width", "soil", "species"]


def plants(count=300, seed=0):
    """Return rows whose height tells the species. Some widths are missing."""
    random = np.random.default_rng(seed)
    return [
        [
            number,
            round(20 + 9 * kind + random.normal(0, 1.5), 1),
            None if number % 11 == 3 else round(5 - kind + random.normal(0, 0.5), 2),
            str(random.choice(["clay", "sand", "Löss"])),
            ["alder", "birch", "cedar"][kind],
        ]
        for number, kind in enumerate(random.integers(3, size=count).tolist())
    ]


def as_text(rows, separator=",", decimal=".", end="\n"):
    """Return rows as CSV, without quotes."""

    def cell(value):
        return "" if value is None else str(value).replace(".", decimal) if isinstance(value, float) else str(value)

    return "".join(separator.join(map(cell, row)) + end for row in rows)


def write_table(path, rows, **how):
    path.write_text(as_text(rows, **how), encoding="utf-8", newline="")
    return path


def write_photos(folder, count=40, classes=("dark", "light")):
    """Write images of several sizes and formats, whose brightness tells the class."""
    from PIL import Image

    random = np.random.default_rng(0)
    for number in range(count):
        label = number % len(classes)
        pixels = random.integers(60, size=(12 + number % 3, 14, 3), dtype=np.uint8) + np.uint8(90 * label)
        (folder / classes[label]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / classes[label] / f"{number:02}.{('png', 'jpg', 'BMP')[number % 3]}")
    return folder


def write_tokenizer(path, text):
    """Write a tokenizer.json with a token for each word of a text, with the space before it."""
    words = sorted({f"{space}{word}" for word in text.split() for space in ("", " ")} | {" ", "\n"})
    definition = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "Split", "pattern": {"Regex": r" ?\S+|\s"}, "behavior": "Isolated", "invert": False},
        "decoder": {"type": "Fuse"},
        "model": {"type": "WordLevel", "unk_token": "?", "vocab": {word: n for n, word in enumerate(["?", *words])}},
    }
    path.write_text(json.dumps(definition))
    return path
