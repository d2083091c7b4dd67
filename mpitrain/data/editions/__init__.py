"""The rules by which earlier releases read data. A stored run goes on reading its data as it did.

    edition 1    releases 0.1.0 and 0.2.0: run formats 1 to 3
    edition 2    release 0.3.0: run formats 4 to 8
    edition 3    releases 0.4.0 to 0.7.0: run formats 9 to 15
    edition 4    today

A run's schema holds its edition. The readers that are chosen by name, as in `--data text`, keep the rules of the
releases in every edition. A reader asks `request.rules` for the one rule that it needs, and knows no release.

Where a schema stores what its reader has decided, later reads follow that. What was refused and is now read needs no
rule, and neither does a note: no stored run depends on them.
"""

from typing import Any, Literal, NamedTuple

EDITION = 4
"""Today's."""

FIELD_RULES = 1
"""A schema with this has told the parts of its files as tables do, and has found their times by type; 0.6.0 did not."""


class Rules(NamedTuple):
    """What readers do, where that has changed. The defaults are today's."""

    edition: int = EDITION

    # Which files are read, and which samples are held out.
    takes_one_file: bool = True  # where a folder is usual
    skips_other_files: bool = True  # hidden and binary ones in a folder of text; and packed ones are unpacked
    splits_text_by_names: bool = True
    splits_class_folders: bool = True  # train/cat/1.png
    splits_at_any_level: bool = True  # also cat/train/1.png, and train/ beside eval/
    holds_out_every_tenth: Literal["never", "if fair", "always"] = "never"
    holds_out_dates: bool = True  # of fields: no held-out date is trained on, nor is a file that is named test
    keeps_copies_together: bool = True  # no copy of a table's held-out row is trained on
    checks_task: bool = True  # data that are plainly something else, or can be meant in two ways, are refused
    refuses_doubts: bool = True  # where a guess would decide what is learnt, the user is asked for an option

    # Samples.
    computes_order: bool = True  # of a long epoch, in place of a list; and NaN is missing in images
    samples_statistics: bool = True  # mean and deviation come from some samples, not from all
    tames_constants: bool = True  # no input that hardly varies gets a deviation that makes its other values huge
    scales_targets: bool = True
    checks_classes: bool = True
    fits_new_data: bool = True  # the range of new pixels is converted, and a run's own data are not compared

    # Arrays, images and sounds.
    numbers_present_classes: bool = True  # not all from 0 to the highest label
    guesses_kind_of_targets: bool = True  # an array named `targets` may hold classes
    decodes_as_xarray: bool = True  # fill values, packing, unsigned types and links of NetCDF, Zarr and HDF5
    keeps_image_depth: bool = True  # 16 bits of colour, and the range of floats
    reads_past_sound_headers: bool = True  # where a header states less than the file holds
    cuts_sounds: Literal["never", "outliers", "long ones"] = "long ones"

    # Tables.
    leaves_out_rows: bool = True  # totals, notes and repeated headers, by their content
    judges_whole_columns: bool = True  # not a sample; with units, words among numbers and any spelling of dates
    skips_comments: bool = True  # lines that begin with #, also between rows; and a title is never the header
    drops_by_name: bool = True  # a swept number is an input, ids are categories, and a column `label` is no id
    counts_seconds: bool = True  # of a duration in Parquet, whatever its unit
    reads_fortran: bool = True  # 1.5D+02 is a number
    keeps_cells_whole: bool = True  # line ends in a workbook, any bytes in Parquet; a lone quote joins no rows
    trusts_typed_cells: bool = True  # a float of JSON or a workbook has a decimal point; merged cells fill their rows
    learns_from_training_files: bool = True  # a category or column that only held-out files fill is no input
    knows_missing_categories: bool = True  # NA among an input's categories is an empty cell, as pandas saves it
    keeps_empty_rows: bool = False  # between others; only `predict` does, so that its answers stay beside their rows
    skips_spark_files: bool = True  # those whose name or folder begins with _
    finds_rating_columns: bool = True  # by their names; not the first three
    drops_rating_columns: Literal["none", "index", "useless"] = "useless"
    reads_rating_dates: bool = True

    # Text.
    tokenizes_as_transformers: bool = True  # special tokens, pairs, messages, and answers found by structure


BEFORE_EDITION: dict[int, dict[str, Any]] = {
    4: {
        "holds_out_dates": False,
        "keeps_copies_together": False,
        "refuses_doubts": False,
        "drops_by_name": False,
        "counts_seconds": False,
        "reads_fortran": False,
        "tames_constants": False,
        "skips_comments": False,
        "trusts_typed_cells": False,
        "learns_from_training_files": False,
        "knows_missing_categories": False,
    },
    3: {
        "splits_at_any_level": False,
        "checks_task": False,
        "decodes_as_xarray": False,
        "keeps_image_depth": False,
        "reads_past_sound_headers": False,
        "leaves_out_rows": False,
        "judges_whole_columns": False,
        "keeps_cells_whole": False,
        "skips_spark_files": False,
        "tokenizes_as_transformers": False,
    },
    2: {
        "skips_other_files": False,
        "splits_class_folders": False,
        "cuts_sounds": "never",
        "finds_rating_columns": False,
        "drops_rating_columns": "none",
    },
}
"""By edition: the rules that it changed, as they were before it."""

BY_NAME: dict[str, Any] = BEFORE_EDITION[3] | {
    "takes_one_file": False,
    "splits_text_by_names": False,
    "holds_out_every_tenth": "if fair",
    "computes_order": False,
    "samples_statistics": False,
    "scales_targets": False,
    "checks_classes": False,
    "fits_new_data": False,
    "numbers_present_classes": False,
    "guesses_kind_of_targets": False,
    "cuts_sounds": "outliers",
    "drops_rating_columns": "index",
    "reads_rating_dates": False,
}
"""The rules of the readers that are chosen by name."""


def rules_of(edition: int, by_name: bool, to_train: bool = True) -> Rules:
    """Return the rules of an edition, for a reader that is chosen `by_name` or recognised from its path.

    Edition 1 had no way to read other data than a run's own. Unless they are `to_train` on, edition 2 reads them.
    """
    edition = edition if to_train else max(edition, 2)
    changes = dict(BY_NAME) if by_name else {}
    for later in range(EDITION, edition, -1):
        changes |= BEFORE_EDITION[later]
    if by_name and edition == 1:
        changes["holds_out_every_tenth"] = "always"
    return Rules(edition, **changes)
