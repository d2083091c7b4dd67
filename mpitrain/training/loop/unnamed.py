"""The folder of a program that names none: a new one, which a restart or a requeue of the same job finds again.

In such a job the folder's name ends in a key: of the job, of the program's command line and trainer, and of how many
such folders it has made before. Nothing else need be stored, so a job may be cut at any moment.
"""

import glob
import os
import re
import sys
from hashlib import blake2b
from itertools import count
from pathlib import Path

from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.training.description.options import Options
from mpitrain.training.store.run_folder import RunFolder

_MADE = count()


def new_folder(model: str, identity: object) -> RunFolder:
    """Lock a new folder in runs/ for a `model`, or the one that this job has made for the same call before.

    `identity` tells this training from others that the job's script starts by the same words.
    """
    attempt, launched = current_attempt(), environment_rank(os.environ)
    name = re.sub(r"\W+", "-", model.lower()).strip("-") or "run"
    if not (job := os.environ.get("SLURM_JOB_ID") or (attempt and attempt.job)):
        return RunFolder.dated(Options.run_dir, name)
    call = job, sys.argv, identity, launched and launched.rank, next(_MADE)
    name = f"{name}-{blake2b(repr(call).encode(), digest_size=4).hexdigest()}"
    is_again = os.environ.get("SLURM_RESTART_COUNT", "0") != "0" or (attempt is not None and attempt.number > 1)
    earlier = glob.glob(f"*-{name}*", root_dir=Options.run_dir) if is_again else []
    return RunFolder.at(Path(Options.run_dir, max(earlier))) if earlier else RunFolder.dated(Options.run_dir, name)
