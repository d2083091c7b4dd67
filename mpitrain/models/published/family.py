"""What a family of published models is. Each has an entry in `families.FAMILIES`."""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from mpitrain.data.samples.preprocessing import Takes
from mpitrain.models.published.names import Names
from mpitrain.models.published.settings import Settings
from mpitrain.models.recipe import Recipe
from mpitrain.nn.container import Sequential
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.dropout import Dropout


class Head(Enum):
    """What follows the body of a network. Several tasks may have the same."""

    CLASSES = auto()
    NEXT_TOKEN = auto()
    MASKED_WORDS = auto()
    TAGS = auto()
    VECTORS = auto()  # the body's results are pooled; its files have no head, and so no prefix
    LETTERS = auto()


class Family(NamedTuple):
    """A kind of network, and how its files are read.

    Attributes:
        title: Its name in messages.
        network: Builds it from the settings, with one of its heads, and for so many classes if that head has any.
        names: Makes the table of names, from the settings after `network` has read them.
        prefix: What stands before the names of all tensors that are not of the head. Files without a head lack it.
        takes: What its inputs are, for their preprocessing.
        recipe: The options that fine-tune it well.
        architectures: For each head that it has, the class of transformers. The first is the default. See tasks.py.
        head: Our layers that are drawn at random if the file lacks them.
        by_token: Our parameters with a row for each token: the table, then the weight of the head, which
            `tie_word_embeddings` ties to it, and perhaps a bias.
        twins: Other pairs of their tensors that `tie_word_embeddings` ties. If they differ, the second one counts.
        inputs_first: A pattern of their modules whose weight is (inputs, outputs), unlike that of `torch.nn.Linear`.
        renamed: Where transformers 5 names modules otherwise than its files do, and so does PEFT: a part of a name in
            the files, and then what it becomes. If that is several names, they share the module's outputs equally.
        positions: The setting that limits the length of a text.
        image_size: The setting that fixes the size of images in transformers. The export resizes the positions.
        unpacked: Turns the tensors of a file in another layout into those of the table of names.
        freeze: The layers that the recipe freezes, unless the network starts from scratch.
        spare: A pattern of tensors that a file may have, and that no task of ours needs.
        without_effect: A pattern of settings that do not change what the network computes.
        exported: Settings that the export changes.
    """

    title: str
    network: Callable[[Settings, Head, int], Sequential]
    names: Callable[[Settings], Names]
    prefix: str
    takes: Takes
    recipe: Recipe
    architectures: Mapping[Head, str]
    head: tuple[str, ...] = ("head",)
    by_token: tuple[str, ...] = ()
    twins: tuple[tuple[str, str], ...] = ()
    inputs_first: str = ""
    renamed: tuple[tuple[str, ...], ...] = ()
    positions: str = ""
    image_size: str = ""
    unpacked: Callable[[dict[str, Any]], dict[str, Any]] = dict
    freeze: tuple[str, ...] = ()
    spare: str = ""
    without_effect: str = ""
    exported: tuple[tuple[str, object], ...] = ()

    def in_memory(self, name: str) -> list[str]:
        """Return what transformers makes of a module or a tensor of the files: one name, or those of its parts."""
        names = [name]
        for old, *new in self.renamed:
            names = list(dict.fromkeys(one.replace(old, part) for one in names for part in new))
        return names


def dropout(probability: float, name: str = "dropout") -> dict[str, Layer]:
    """Return a `Dropout` by its name, or nothing if the probability is 0."""
    return {name: Dropout(probability)} if probability else {}
