"""Each family of published models trains on the emulated device as on the CPU, also in a half type."""

import numpy as np
import pytest
from published import TINY, batch_for, trained, write_model
from published_decoders import TINY_DECODERS

from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld

pytestmark = pytest.mark.thorough


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize(
    ("name", "lora"),
    [("gpt2", None), ("llama", None), ("llama", 2), ("bert", 2), ("resnet", None), ("wav2vec2", None)]
    + [("gemma2", None), ("gemma3_text", 2), ("qwen3_moe", None), ("mixtral", 2)],
)
def test_the_losses_are_those_of_the_cpu(tmp_path, name, lora, precision):
    folder, device = write_model(tmp_path / "tiny", name), find("emulated")
    batch = batch_for((TINY | TINY_DECODERS)[name][0], 3, side=9)
    options = {"steps": 2, "building": {"lora": lora}}
    expected = trained(SoloWorld(), folder, batch, **options)[0]
    with reach_devices(SoloWorld(), device) as world:
        found = trained(world, folder, batch, device=device, precision=precision, **options)[0]
    np.testing.assert_allclose(found, expected, rtol=1e-4 if precision == "fp32" else 0.1)
    on_the_cpu = trained(SoloWorld(), folder, batch, precision=precision, **options)[0]
    np.testing.assert_allclose(on_the_cpu, expected, rtol=0.1)
