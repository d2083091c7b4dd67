"""Tables of Delta Lake. Their log says which Parquet files count, and deltalake reads it. We read the files."""

from pathlib import Path
from urllib.parse import unquote

from mpitrain.base.files import parsing
from mpitrain.data.loading.extras import library
from mpitrain.errors import UsageError


def delta_files(table: Path) -> dict[Path, dict[str, str]]:
    """Return the files of a table's newest version, each with the values of its partition columns; "" if missing.

    Raises:
        UsageError: The log is broken, or the files alone do not give the table.
    """
    import pyarrow as pa

    deltalake = library("deltalake", f"{table}: a Delta table")
    with parsing(f"{table}: broken Delta table", "expected a whole log", deltalake.exceptions.DeltaError, OSError):
        newest = deltalake.DeltaTable(table)
        added = pa.table(newest.get_add_actions())
        has_other_names = newest.metadata().configuration.get("delta.columnMapping.mode", "none") != "none"
        may_delete_rows = "deletionVectors" in (newest.protocol().reader_features or ())
        if has_other_names or (may_delete_rows and pa.table(newest.deletion_vectors()).num_rows):
            raise needs_library(table, "Delta")
    files = {}
    for file in added.select([name for name in ("path", "partition") if name in added.column_names]).to_pylist():
        if not (path := table / unquote(file["path"])).is_file():
            raise UsageError(f"{table}: its log names {path}, which is no file; expected all files of the Delta table")
        files[path] = {name: "" if one is None else str(one) for name, one in (file.get("partition") or {}).items()}
    return files


def needs_library(table: Path, format: str) -> UsageError:
    """Return the error for a table whose Parquet files are not what it holds."""
    return UsageError(
        f"{table}: a table in the format {format}, whose files may hold rows that were deleted or changed, expected "
        f"plain Parquet; read it with its own library, and save the rows as Parquet"
    )
