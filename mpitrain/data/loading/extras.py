"""The libraries that parse other people's formats. Each belongs to an extra, and is imported when a file needs it."""

from importlib import import_module
from typing import Any

from mpitrain.errors import UsageError

EXTRAS = {
    "pandas": "tables",
    "openpyxl": "tables",
    "deltalake": "delta",
    "PIL": "images",
    "h5py": "arrays",
    "zarr": "arrays",
    "xarray": "arrays",
    "netCDF4": "arrays",
    "cftime": "arrays",
    "soundfile": "audio",
    "soxr": "audio",
    "tokenizers": "hub",
    "huggingface_hub": "hub",
    "jinja2": "hub",
    "onnx": "onnx",
    "onnxruntime": "onnx",
}


def library(module: str, needed_by: str) -> Any:
    """Import and return a module. Raise `UsageError`, with the command that installs it, if it is missing.

    `needed_by` begins the message, such as "a.parquet: Parquet".
    """
    try:
        return import_module(module)
    except (ImportError, OSError) as fault:  # the second if its compiled library does not load
        why = "" if isinstance(fault, ModuleNotFoundError) else f" ({fault})"
        package = module.partition(".")[0]
        raise UsageError(f'{needed_by} needs {package}{why}: pip install "mpitrain[{EXTRAS[package]}]"') from None
