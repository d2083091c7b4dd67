"""Readers of data sets, and how their samples are dealt to ranks."""

from mpitrain.data.catalogue import NAMES, load
from mpitrain.data.images import read_idx
from mpitrain.data.labelled import Features, Images, Series
from mpitrain.data.samples import Form, Indices, Inputs, SampleKind, Samples
from mpitrain.data.schema import Schema
from mpitrain.data.shuffle import epoch_order, share
from mpitrain.old_names import add_old_names

__all__ = [
    "NAMES",
    "Features",
    "Form",
    "Images",
    "Indices",
    "Inputs",
    "SampleKind",
    "Samples",
    "Schema",
    "Series",
    "epoch_order",
    "load",
    "read_idx",
    "share",
]


add_old_names(__name__)
