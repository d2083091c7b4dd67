"""`mpitrain autopsy RUN`: why a job hangs, or how it died."""

from pathlib import Path

from mpitrain.engines.watch.autopsy import read, report
from mpitrain.training.store.run_folder import RunFolder


def autopsy(run: Path) -> int:
    """Compare the last 1,000 calls of each rank of a job that hangs or has died, and name the first that differs.

    Parameters
    ----------
    run
        Folder of the run; or the folder that MPITRAIN_RECORD named, for a program of your own.
    """
    recorded = RunFolder(run).calls
    print("\n".join(report(read(recorded if recorded.exists() else run))))
    return 0
