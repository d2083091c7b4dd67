"""Pretrained models in the files of Hugging Face, and runs that start from one."""

from typing import TYPE_CHECKING, TypeGuard

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.models.published.families import FAMILIES as FAMILIES
    from mpitrain.models.published.files import foreign_files as foreign_files
    from mpitrain.models.published.hub import meant as meant
    from mpitrain.models.published.model import Pretrained
    from mpitrain.nn.layer import Layer
    from mpitrain.training.command.config import Config
    from mpitrain.training.pretrained.config import PublishedConfig
    from mpitrain.training.pretrained.config import fetched as fetched
    from mpitrain.training.pretrained.config import with_model as with_model
    from mpitrain.training.pretrained.tables import with_grown_tables as with_grown_tables

FOLDERS = ("models.published", "training.pretrained")
COMMANDS: tuple[str, ...] = ()

offer_lazily(
    __name__,
    {
        "models.published.families": "FAMILIES",
        "models.published.files": "foreign_files",
        "models.published.hub": "meant",
        "training.pretrained.config": "fetched with_model",
        "training.pretrained.tables": "with_grown_tables",
    },
)


def is_model(layer: "Layer") -> TypeGuard["Pretrained"]:
    """Return whether a layer is a pretrained model. This imports nothing."""
    return type(layer)._is_of_published_family


def is_fetched(config: "Config") -> TypeGuard["PublishedConfig"]:
    """Return whether the options of a run have the pretrained model that they name. This imports nothing."""
    return config.has_fetched_model
