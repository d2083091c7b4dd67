"""Code is ours, Python's, a library's or the user's, wherever it has been installed."""

import importlib
import json
import math
import sys
from functools import partial
from types import ModuleType

import numpy as np
import pytest

from mpitrain import fit, nn, optim
from mpitrain.base.process.ownership import Owner, is_ours, owner_of


class Custom(nn.Linear):
    pass


KNOWN = {
    Owner.MPITRAIN: [nn.Linear, nn.Linear(1, 1), nn.Linear.forward, fit, nn, partial(partial(optim.Adam)), nn.__file__],
    Owner.PYTHON: [json, json.dumps, math.sin, len, [], None, json.__file__, "<frozen runpy>"],
    Owner.LIBRARY: [np, np.ndarray, np.ones(1), np.stack, pytest.raises, np.__file__],
    Owner.USER: [Custom, Custom(1, 1), lambda: None, __file__, "<string>", "<ipython-input-1>"],
}


@pytest.mark.parametrize("owner", KNOWN)
def test_each_kind_of_thing_has_its_owner(owner):
    assert [owner_of(one) for one in KNOWN[owner]] == [owner] * len(KNOWN[owner])
    assert {is_ours(one) for one in KNOWN[owner]} == {owner is Owner.MPITRAIN}


@pytest.mark.parametrize(
    ("folder", "recorded", "owner"),
    [
        ("software/waves/1.0/lib/python3.11/site-packages", "", Owner.LIBRARY),  # as EasyBuild and Spack install it
        ("target", "waves/__init__.py,sha256=0,1", Owner.LIBRARY),
        ("project", "other/__init__.py,sha256=0,1", Owner.USER),
        ("my-site-packages-notes", "", Owner.USER),
    ],
)
def test_a_package_on_the_path_is_a_library_if_it_was_installed(tmp_path, monkeypatch, folder, recorded, owner):
    (package := tmp_path / folder / "waves").mkdir(parents=True)
    (package / "__init__.py").write_text("import sys\ndef frame():\n    return sys._getframe()\n")
    if recorded:
        (about := tmp_path / folder / "some-1.0.dist-info").mkdir()
        (about / "RECORD").write_text(recorded + "\n")
    monkeypatch.syspath_prepend(package.parent)
    try:
        waves = importlib.import_module("waves")
        assert {owner_of(one) for one in (waves, waves.frame, waves.frame(), waves.__file__)} == {owner}
    finally:
        del sys.modules["waves"]


def test_a_module_without_a_file_belongs_to_its_package():
    assert owner_of(ModuleType("numpy.made_at_import")) is Owner.LIBRARY
    assert owner_of(ModuleType("made_by_a_program")) is Owner.USER
