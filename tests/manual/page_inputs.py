"""The files that pages take for the reader's own. One is written before the first step that has its name."""

from pydoc_data.topics import topics

import numpy as np
from own_files import HEADER, plants, write_photos, write_table
from page_steps import ROOT
from published import write_data


def write_plants(path):
    write_table(path, [HEADER, *plants()])


def write_words(path):
    write_data(path.parent)


def write_fields(path):
    import h5py  # which the environment of the suite `torch` lacks

    with h5py.File(path, "w") as file:
        file["u"], file["v"] = np.random.default_rng(0).random((2, 20, 16, 16), np.float32)


def write_submission(path):
    (path / "Ana").mkdir(parents=True)
    (path / "Ana/my_ring.py").write_bytes((ROOT / "docs/course/3_ring/solution.py").read_bytes())
    (path / "Ana/my_sendrecv.py").write_bytes((ROOT / "docs/course/3_ring/solution_sendrecv.py").read_bytes())
    (path / "Ana/heat.py").write_bytes((ROOT / "docs/course/assignments/heat/solution.py").read_bytes())


def text(content):
    return lambda path: path.write_text(content)


INPUTS = {
    "plants.csv": write_plants,
    "next_year.csv": write_plants,
    "photos/": write_photos,
    "fields.nc": write_fields,
    "letters.txt": write_words,
    "book.txt": text("".join(topics.values())[:30_000]),
    "chats.jsonl": write_words,
    "reviews.csv": write_words,
    "sounds/": write_words,
    "news.conll": text("Anna B-PER\nleft O\nRome B-LOC\n\n" * 20),
    "submissions": write_submission,
    "test_heat.py": text((ROOT / "docs/course/assignments/heat/test_heat.py").read_text()),
    "questions.txt": text("Why?\nWho?\n"),
}
