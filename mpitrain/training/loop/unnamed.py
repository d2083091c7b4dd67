"""The folder of a program that names none: a new one, which a restart or a requeue of the same job finds again.

In such a job the folder's name ends in a key: of the job, of the program's command line, and of the call of `fit`.
Two trainings may have one key and yet differ, as by a factor in their loss; and a program that starts again may skip
the first. So a folder is continued only if no other has its key, and by one call in each attempt.
"""

import glob
import os
import re
import sys
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.log import logger
from mpitrain.tape.refusals import users_frame
from mpitrain.training.description.options import Options
from mpitrain.training.store.run_folder import RunFolder


def new_folder(model: str, identity: object) -> RunFolder:
    """Lock a new folder in runs/ for a `model`, or the one that this job has made for the same call before.

    `identity` tells this training from others that the job's script starts by the same words.
    """
    attempt, launched, runs = current_attempt(), environment_rank(os.environ), Options.run_dir
    name = re.sub(r"\W+", "-", model.lower()).strip("-") or "run"
    if not (job := os.environ.get("SLURM_JOB_ID") or (attempt and attempt.job)):
        return RunFolder.dated(runs, name)
    caller = users_frame(sys._getframe())
    of_program = _digest(job, sys.argv, launched and launched.rank)
    name = f"{name}-{of_program}{_digest(identity, caller and (caller.f_code.co_name, caller.f_lineno))}"
    start = int(os.environ.get("SLURM_RESTART_COUNT") or 0), 1 if attempt is None else attempt.number
    if start == (0, 1) or not _is_first_call(runs / f".{name}-{_digest(start, attempt and attempt.job)}"):
        return RunFolder.dated(runs, name)
    earlier = glob.glob(f"*-{name}*", root_dir=runs)
    if len(earlier) == 1:
        return RunFolder.at(runs / earlier[0])
    others = (RunFolder(runs / one) for one in earlier or glob.glob(f"*-{of_program}*", root_dir=runs))
    if cut := [str(one.path) for one in others if earlier or not one.summary.exists()]:
        logger.warning(
            "fit begins a new run, since it cannot tell whether this training is that of %s; to continue it after a "
            "restart, give fit a path, or settings= that tell it from others and are the same in each start",
            max(cut),
        )
    return RunFolder.dated(runs, name)


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=4).hexdigest()


def _is_first_call(mark: Path) -> bool:
    """Make an empty file, and return whether it is new. Another program of the job's script may have made it."""
    with suppress(OSError):
        mark.touch(exist_ok=False)
        return True
    return False
