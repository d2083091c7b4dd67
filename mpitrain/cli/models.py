"""`mpitrain models`: the networks by name, what they take, and the recipe that trains each."""

from dataclasses import MISSING, fields
from typing import Any

from rich.table import Table

from mpitrain.base.messages.console import Console
from mpitrain.base.messages.spelling import flag
from mpitrain.models.catalogue import A_PRETRAINED_MODEL
from mpitrain.models.published.families import FAMILIES
from mpitrain.models.recipe import Recipe

INNER = ("data", "base_batch", "scaling", "decays")
"""Parts of a recipe that its column does not list: the data have another column, the others scale the learning rate."""


def models() -> None:
    """List the models, their data, and their recipes: the options that train each of them well."""
    from mpitrain.models import MODELS
    from mpitrain.training.command.config import LARGEST_BATCH

    table = Table("model", "data", "judged by", "recipe", title="--model", title_justify="left")
    for name, model in MODELS.items():
        options = {
            field.name: getattr(model.recipe, field.name)
            for field in fields(model.recipe)
            if field.name not in INNER and getattr(model.recipe, field.name) != field.default
        }
        table.add_row(
            name,
            f"{', '.join(model.kinds)}: {model.recipe.data or 'your own'}",
            model.task.score.label,
            _shown(options),
        )
    common = {
        f.name: f.default for f in fields(Recipe) if f.default not in (MISSING, None, (), 0) and f.name not in INNER
    }
    Console().print(table)
    Console().print(f"Defaults where a recipe has none: {_shown(common)}", highlight=False)
    Console().print(f"Without --batch or --global-batch, a step has at most {LARGEST_BATCH} samples.", highlight=False)
    families = ", ".join(family.title for family in FAMILIES.values())
    Console().print(
        f"Or a folder or a name on the Hugging Face hub, such as {A_PRETRAINED_MODEL}: {families}", highlight=False
    )


def _shown(options: dict[str, Any]) -> str:
    return "  ".join(
        f"{flag(name)} {' '.join(map(str, value)) if isinstance(value, tuple) else value}"
        for name, value in options.items()
    )
