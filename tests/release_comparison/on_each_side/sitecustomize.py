"""Make every Python that has this folder on its path import mpitrain from SOURCE_OF_SIDE, and from nowhere else.

PYTHONPATH would not do: an editable install still supplies the kernels, and each module that a side lacks.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import spec_from_file_location

PACKAGES = {"mpitrain": "mpitrain", "mpitrain.kernels": "kernels", "mpitrain.course": "docs/course"}


class SideFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name in PACKAGES:
            folder = os.path.join(os.environ["SOURCE_OF_SIDE"], PACKAGES[name])
            return spec_from_file_location(name, os.path.join(folder, "__init__.py"))
        if not name.startswith("mpitrain."):
            return None
        if spec := PathFinder.find_spec(name, path):
            return spec
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)


sys.meta_path.insert(0, SideFinder)
