"""A seeded generator of the ways in which files hold fields. on_each_side/layout_run.py writes and reads them."""

import random

FIRST_AXES = ("time", "frame", "time", "unnamed", "iteration")
FILES = ("single", "periods", "simulations", "variables", "depths", "valid", "test", "valid+test")
"""Seeds take both in turn. Their lengths have no common divisor, so 40 seeds give every pair."""


def drawn(seed):
    """Return the layout of a seed, and the options with which it is read."""
    draw = random.Random(seed)
    first = FIRST_AXES[seed % len(FIRST_AXES)]
    files = FILES[seed % len(FILES)]
    has_lead = draw.random() < 0.65 or files == "depths"
    layout = {
        "first": first,
        "files": files,
        "grid": draw.choice(("square", "oblong", "oblong", "line")),
        "axis": draw.choice(("flat", "flat", "flat", "levels", "levels", "members", "channels")),
        "format": draw.choice(("h5", "npz") if first == "unnamed" else ("nc", "nc", "nc", "zarr")),
        "holes": has_lead and draw.random() < 0.25,
    }
    if first == "unnamed":
        layout["axis"] = "flat"
    if has_lead:
        options = {"target": draw.choice(("u", "u,v")), "lead": draw.choice((1, 1, 2))}
        options |= draw.choice(({}, {}, {"history": 2}, {"rollout": 2}))
    else:
        options = {"inputs": "u", "target": "v"}
    return layout, options


def name_of(layout, options):
    """Return the words that describe a layout, such as frame-simulations-oblong-flat-nc-lead."""
    words = [layout[key] for key in ("first", "files", "grid", "axis", "format")]
    if layout["holes"]:
        words.append("holes")
    words += [key for key in ("lead", "history", "rollout") if key in options] or ["maps"]
    return "-".join(words)
