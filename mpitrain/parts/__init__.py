"""The optional parts of mpitrain. The core trains without them, and reaches each only through its file here.

Each file names the `FOLDERS` of a part, the files of its `COMMANDS` in cli/, and what the core may use of it. That is
imported on use: write `survive.Restarts`, after `from mpitrain.parts import survive`. A part imports the core as it
likes. An import contract in setup.cfg holds the core to this, and tests/test_core.py trains without the parts.
"""

NAMES = ("formats", "pretrained", "inference", "frameworks", "planning", "tools", "course", "survive")
