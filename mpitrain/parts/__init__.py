"""The optional parts of mpitrain. The core trains without them, and imports none of their modules.

Each file names the `FOLDERS` of a part, the files of its `COMMANDS` in cli/, and what the core may use of it. That is
imported on use: write `survive.Restarts`, after `from mpitrain.parts import survive`. A part imports the core as it
likes. An import contract in setup.cfg holds the core to this, and tests/test_core.py trains without the parts.

Besides these files, only catalogues name modules of parts, and load them on use, too: the public names of `mpitrain`,
`nn` and `models`, the commands, the formats and tasks of data, and the devices.
"""

NAMES = ("formats", "pretrained", "inference", "frameworks", "planning", "tools", "course", "survive")
