"""A schema is one JSON object, in which each key has one owner: `Schema` itself, or a family of readers."""

import json
from dataclasses import fields
from pathlib import Path

import pytest

from mpitrain.data import Schema

RELEASED = Path(__file__).parents[1] / "released"


def test_the_schema_has_few_keys_and_no_key_has_two_owners():
    own = [*Schema.__annotations__]
    of_readers = [one.name for keys in Schema.__bases__ for one in fields(keys)]
    assert len(own) <= 13 and sorted(own + of_readers) == sorted(one.name for one in fields(Schema))


def test_every_stored_schema_is_written_again_with_its_content():
    texts = {path.read_text("utf-8") for path in RELEASED.rglob("schema.json")}
    assert len(texts) > 30
    for text in texts:
        schema = Schema.from_json(text)
        stored = json.loads(text)
        written = json.loads(schema.to_json())
        for key in stored.keys() & {"forecast", "field_axes"}:  # later releases have added entries to these
            assert written.pop(key).keys() >= stored.pop(key).keys()
        stored.pop("old_rules", None)  # it has become the edition
        assert written == {"edition": schema.edition} | stored
        assert {Schema.from_json(schema.to_json())} == {schema}  # a set, since caches hash a schema


@pytest.mark.parametrize("name", ["field_rules", "judged_rows"])
def test_two_keys_are_stored_with_the_underscore_that_they_began_with(name):
    text = f'{{"kind": "features", "_{name}": 1, "edition": 4}}\n'
    assert getattr(Schema.from_json(text), name) == 1
    assert Schema(kind="features", **{name: 1}).to_json() == text
