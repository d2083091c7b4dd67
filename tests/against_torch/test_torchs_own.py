"""PyTorch's own tests of torch.distributed, written for gloo, on 3 ranks over our backend."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.torch

SUITE = Path(__file__).parents[1] / "support/torch_suite.py"

FAIL = {
    "test_SyncBatchNorm_process_group": "needs torchvision",
    "test_all_to_all_cuda": "needs GPUs",
    "test_all_to_all_cuda_complex": "needs GPUs",
    "test_all_to_all_full_group_cuda": "needs GPUs",
    "test_batch_isend_irecv_mixed_backend_err": "needs GPUs",
    "test_batch_isend_irecv_op_err": "needs GPUs",
    "test_ddp_logging_data_cpu": "wants DDP to log the backend's name as gloo",
    "test_monitored_barrier_gloo_rank_0_timeout": "wants to read that rank 0 is late, not which rank it waited for",
    "test_new_subgroups_with_group_param": "needs 4 ranks",
}


def test_all_others_pass(tmp_path):
    environment = os.environ | {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    command = Path(sys.executable).parent / "mpirun", "-n", "3", sys.executable, SUITE
    done = subprocess.run(
        command, env=environment | {"TMPDIR": str(tmp_path)}, text=True, capture_output=True, timeout=3 * LIMIT
    )
    found = dict(re.findall(r"^(test_\w+): (passed|skipped|failed.*|hangs)", done.stdout, re.MULTILINE))
    assert done.returncode == 0, done.stderr[-3000:]
    assert {name: result for name, result in found.items() if result.startswith("failed")}.keys() == FAIL.keys()
    assert list(found.values()).count("passed") >= 100
