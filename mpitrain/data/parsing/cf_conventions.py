"""What the numbers in an array of NetCDF, Zarr or HDF5 stand for, as the CF conventions, xarray and netCDF4 read them.

    stored -> the other sign, by _Unsigned -> NaN where missing -> times scale_factor, plus add_offset

Missing are `_FillValue` and `missing_value`. In Zarr 2, xarray keeps the first as the array's own fill value. In
NetCDF, netCDF4 also masks the type's default fill value and all that is outside the valid range, and xarray masks
neither. These count as missing here, with a note. A missing time has no attribute: xarray stores NumPy's `NAT`.
"""

import base64
import re
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import numpy as np

DEFAULT_FILLS = {
    "i2": -32767,
    "u2": 65535,
    "i4": -2147483647,
    "u4": 4294967295,
    "i8": -9223372036854775806,
    "u8": 18446744073709551614,
    "f4": 9.969209968386869e36,
    "f8": 9.969209968386869e36,
}
"""What NetCDF stores where nothing was written, if a variable has no _FillValue. Bytes have no number to spare."""

EVIDENT_FILL = 99
"""A fill value of this size or more, such as -9999, is a code. A small one, such as 1, may be a usual number."""

MARKS = ("_FillValue", "missing_value")
CODING_ATTRIBUTES = (*MARKS, "scale_factor", "add_offset", "_Unsigned", "valid_range", "valid_min", "valid_max")
ATTRIBUTES = (*CODING_ATTRIBUTES, "units")

NAT = np.iinfo(np.int64).min
"""The whole number that stands for "not a time" in datetime64 and timedelta64."""

TIME_UNITS = re.compile(r"\bsince\b|^(day|hour|minute|(milli|micro|nano)?second)s?$", re.IGNORECASE)

Convention = Literal["NetCDF", "xarray's Zarr 2", "none"]


class Coding(NamedTuple):
    """How to decode an array. `missing` and `valid` are numbers of the type `dtype`, before they are unpacked."""

    dtype: np.dtype[Any]
    missing: tuple[Any, ...] = ()
    scale: Any = 1
    offset: Any = 0
    valid: tuple[Any, Any] | None = None

    @property
    def gives_floats(self) -> bool:
        """Whether there is more to do than to change the sign."""
        return bool(self.missing or self.valid or self.scale != 1 or self.offset != 0)

    def decode(self, stored: np.ndarray) -> np.ndarray:
        """Return the values of `stored` numbers, with NaN for those that are missing."""
        stored = stored.astype(self.dtype, copy=False)
        if not self.gives_floats:
            return stored
        values = stored.astype(np.result_type(stored.dtype, np.float32), copy=False)
        masks = [stored == mark for mark in self.missing]
        if self.valid:
            masks.append((stored < self.valid[0]) | (stored > self.valid[1]))
        for missing in masks:
            if missing.any():
                values = np.where(missing, np.nan, values)
        return values * self.scale + self.offset if self.scale != 1 or self.offset != 0 else values


class Doubt(NamedTuple):
    """Cells that may be missing: a `coding` that finds them, a `text` for the user, and whether that `is_evident`."""

    coding: Coding
    text: str
    is_evident: bool = False


class Described(NamedTuple):
    """What a file says of an array of numbers. `fill` is what its library gives where nothing was written."""

    dtype: np.dtype[Any]
    attributes: Mapping[str, Any]
    fill: Any
    convention: Convention

    def coding(self) -> Coding:
        """Return how the array is decoded."""
        dtype = self.dtype
        sign = {"true": "u", "false": "i"}.get(attribute_text(self.attributes.get("_Unsigned", "")).lower())
        if sign and dtype.kind in "iu" and sign != dtype.kind:
            dtype = np.dtype(f"{sign}{dtype.itemsize}")
        marks = [mark for name in MARKS for mark in self._numbers(name)]
        if self.convention == "xarray's Zarr 2" and self.fill is not None:
            marks.append(self.fill)
        if self._has_default_fill() and dtype == self.dtype:
            marks.append(DEFAULT_FILLS[dtype.str[1:]])
        if dtype.name == "int64" and TIME_UNITS.search(attribute_text(self.attributes.get("units", "")).strip()):
            marks.append(NAT)
        missing = tuple(typed for mark in marks if (typed := self._typed(mark, dtype)) is not None)
        scale, offset = [*self._numbers("scale_factor"), 1][0], [*self._numbers("add_offset"), 0][0]
        return Coding(dtype, missing, scale, offset, self._valid(dtype) if self.convention == "NetCDF" else None)

    def coding_as_released(self) -> Coding:
        """Return how releases up to 0.3.0 decode the array: by four attributes, if these are numbers."""
        found = {name: np.ravel(value) for name, value in self.attributes.items()}
        found = {name: values for name, values in found.items() if values.dtype.kind in "iuf" and values.size}
        missing = tuple(mark for name in MARKS for mark in found.get(name, ()) if not np.isnan(mark))
        return Coding(self.dtype, missing, found.get("scale_factor", [1])[0], found.get("add_offset", [0])[0])

    def doubts(self) -> Iterator[Doubt]:
        """Yield what can be meant in two ways."""
        coding = self.coding()
        if valid := self._valid(coding.dtype):
            how = "count as missing, as in netCDF4; without that attribute they are read as numbers"
            how = how if coding.valid else "are read as numbers, as in xarray"
            yield Doubt(
                Coding(coding.dtype, valid=valid), f"cells outside the valid range {valid[0]} to {valid[1]} {how}"
            )
        fill = DEFAULT_FILLS[self.dtype.str[1:]] if self._has_default_fill() else self.fill
        if fill is None or (typed := self._typed(fill, coding.dtype)) is None:
            return
        found = Coding(coding.dtype, (typed,))
        if typed not in coding.missing:
            usual = typed == 0 or (coding.dtype == np.uint8 and typed == 255)  # black, or white
            if not usual and not any(name in self.attributes for name in MARKS):
                how = f"if they are missing, give the array the attribute missing_value = {typed}; if not, = NaN"
                text = f"cells with the fill value {typed} are read as numbers; {how}"
                yield Doubt(found, text, is_evident=abs(float(typed)) >= EVIDENT_FILL)
        elif self._has_default_fill() and typed not in self._numbers("missing_value"):
            yield Doubt(found, f"cells with NetCDF's default fill value {typed} count as missing, as in netCDF4")
        elif self.convention == "xarray's Zarr 2" and typed == 0:
            yield Doubt(
                found, "cells with the fill value 0 count as missing, as in xarray; if they are not, set it to null"
            )

    def _has_default_fill(self) -> bool:
        return (
            self.convention == "NetCDF" and "_FillValue" not in self.attributes and self.dtype.str[1:] in DEFAULT_FILLS
        )

    def _numbers(self, name: str) -> list[Any]:
        """Return the numbers of an attribute. They may be text; xarray writes a float for Zarr 3 in base64."""
        numbers: list[Any] = []
        for value in np.ravel(self.attributes.get(name, ())):
            if isinstance(value, np.integer | np.floating):
                numbers.append(value)
                continue
            with suppress(ValueError, struct.error):
                text = attribute_text(value)
                numbers.append(struct.unpack("<d", base64.b64decode(text))[0] if text.endswith("=") else float(text))
        return numbers

    def _typed(self, number: Any, dtype: np.dtype[Any]) -> Any:
        """Return `number` as it is stored and then read as `dtype`; None if no cell can hold it, or for NaN."""
        if dtype.kind == "f":
            with np.errstate(over="ignore"):
                typed = dtype.type(number)
            return None if np.isnan(number) or np.isinf(typed) != np.isinf(number) else typed
        if np.isfinite(number) and number == int(number):
            for written in (dtype, self.dtype):
                if np.iinfo(written).min <= int(number) <= np.iinfo(written).max:
                    return written.type(int(number)).astype(dtype.type)
        return None

    def _valid(self, dtype: np.dtype[Any]) -> tuple[Any, Any] | None:
        """Return the lowest and the highest valid number. Floats for packed whole numbers are in another unit."""
        ends = self._numbers("valid_range")
        if len(ends) != 2:
            ends = [[*self._numbers(name), np.nan][0] for name in ("valid_min", "valid_max")]
        if dtype.kind != "f" and self.attributes.keys() & {"scale_factor", "add_offset"}:
            ends = [end if isinstance(end, np.integer) else np.nan for end in ends]
        low, high = (self._typed(end, dtype) for end in ends)
        if low is None and high is None:
            return None
        return -np.inf if low is None else low, np.inf if high is None else high


def attribute_text(value: Any) -> str:
    """Return the value of an attribute as text. One of NetCDF's type `string` is an array of texts."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "SUO":
        return " ".join(map(attribute_text, value.ravel().tolist()))
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
