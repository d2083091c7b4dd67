"""Published decoders without transformers: the settings of real checkpoints, what is refused, and dropout."""

import json
import math
from itertools import islice

import numpy as np
import pytest
from published import batch_for, trained, write_data, write_model
from published_decoders import LLAMA3, LONGROPE, TINY_DECODERS
from refusals import refused

from mpitrain.engines.solo import SoloWorld
from mpitrain.models import generate, pretrained, save_pretrained
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.source import Published

SIZES = (
    "model_type", "vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads",
    "num_key_value_heads",
)  # fmt: skip
TIED = {"tie_word_embeddings": True}
QWEN = {"max_window_layers": 24, "sliding_window": None, "use_sliding_window": False, "rope_scaling": None}
PHI = {
    "auto_map": {
        "AutoConfig": "configuration_phi3.Phi3Config",
        "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
    },
    "attention_bias": False,
    "embd_pdrop": 0.0,
    "original_max_position_embeddings": 4096,
}
CHECKPOINTS = {
    "Llama-3.2-1B": (
        1.24, ("llama", 128256, 2048, 8192, 16, 32, 8), TIED | {"rope_scaling": LLAMA3, "pretraining_tp": 1},
    ),
    "Mistral-7B-v0.3": (7.25, ("mistral", 32768, 4096, 14336, 32, 32, 8), {"sliding_window": None, "head_dim": None}),
    "Mixtral-8x7B": (
        46.7, ("mixtral", 32000, 4096, 14336, 32, 32, 8), {"output_router_logits": False, "router_aux_loss_coef": 0.02},
    ),
    "Qwen2.5-0.5B": (
        0.494, ("qwen2", 151936, 896, 4864, 24, 14, 2), QWEN | TIED | {"sliding_window": 32768, "use_mrope": False},
    ),
    "Qwen3-0.6B": (0.596, ("qwen3", 151936, 1024, 3072, 28, 16, 8), QWEN | TIED),
    "Qwen3-30B-A3B": (
        30.5, ("qwen3_moe", 151936, 2048, 6144, 48, 32, 4), QWEN | {"head_dim": 128, "mlp_only_layers": []},
    ),
    "SmolLM3-3B": (3.08, ("smollm3", 128256, 2048, 11008, 36, 16, 4), QWEN | {"no_rope_layers": [1, 1, 1, 0] * 9}),
    "Phi-3-mini-4k": (3.82, ("phi3", 32064, 3072, 8192, 32, 32, 32), PHI | {"sliding_window": 2047}),
    "OLMo-2-0425-1B": (1.48, ("olmo2", 100352, 2048, 8192, 16, 16, 16), {"rope_theta": 500000}),
    "gemma-2-9b": (
        9.24,
        ("gemma2", 256000, 3584, 14336, 42, 16, 8),
        {"cache_implementation": "hybrid", "hidden_act": "gelu_pytorch_tanh", "sliding_window_size": 4096},
    ),
    "gemma-3-270m": (
        0.268,
        ("gemma3_text", 262144, 640, 2048, 18, 4, 1),
        {"_sliding_window_pattern": 6, "attn_logit_softcapping": None, "use_bidirectional_attention": False},
    ),
}  # fmt: skip
"""The published number of parameters in billions, the `SIZES`, and the settings that are special."""


def with_config(folder, config):
    (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.mark.thorough
@pytest.mark.parametrize("name", CHECKPOINTS)
def test_a_common_checkpoint_has_its_published_size_and_no_note(name, tmp_path):
    billions, sizes, more = CHECKPOINTS[name]
    model = Pretrained(Published(with_config(tmp_path, dict(zip(SIZES, sizes, strict=True)) | more)))
    assert sum(map(math.prod, model.shapes().values())) == pytest.approx(1e9 * billions, rel=4e-3)
    assert model.notes == []


@pytest.mark.parametrize(
    ("name", "changed", "told"),
    [
        ("llama, 3.1", {"rope_scaling": {"type": "dynamic", "factor": 2}}, 'rope_scaling: type = "dynamic"'),
        ("llama, 3.1", {"rope_scaling": {"rope_type": "llama3", "factor": 8}}, "rope_scaling: low_freq_factor = null"),
        ("llama, 3.1", {"rope_scaling": LLAMA3 | {"high_freq_factor": 0.5}}, "rope_scaling: high_freq_factor = 0.5"),
        ("llama, 3.1", {"rope_scaling": "yarn"}, 'rope_scaling = "yarn"'),
        ("llama, 3.1", {"partial_rotary_factor": 0.4}, "partial_rotary_factor = 0.4"),
        ("qwen2", {"rope_parameters": {"mrope_section": [1, 1]}}, "rope_parameters: mrope_section = [1, 1]"),
        ("qwen2", {"use_mrope": True}, "use_mrope = true"),
        ("qwen3", {"is_causal": False}, "is_causal = false"),
        ("qwen3", {"layer_types": ["linear_attention"] * 2}, 'layer_types = ["linear_attention", "linear_attention"]'),
        (
            "qwen3",
            {"layer_types": ["sliding_attention"] * 2},
            'layer_types = ["sliding_attention", "sliding_attention"]',
        ),
        ("mistral", {"sliding_window": 0}, "sliding_window = 0"),
        ("mistral", {"hidden_act": "relu"}, 'hidden_act = "relu"'),
        ("smollm3", {"no_rope_layers": [1]}, "no_rope_layers = [1]"),
        ("phi3", {"auto_map": {"AutoModel": "mine.Phi3Model"}}, 'auto_map = {"AutoModel": "mine.Phi3Model"}'),
        ("phi3", {"lm_head_bias": True}, "lm_head_bias = true"),
        ("phi3", {"rope_scaling": LONGROPE}, "rope_scaling: short_factor = [1.1, 1.7, 2.5]"),
        ("gemma3_text", {"use_bidirectional_attention": True}, "use_bidirectional_attention = true"),
        ("gemma3_text", {"rope_parameters": {"rope_theta": 5}}, 'rope_parameters = {"rope_theta": 5}'),
        ("mixtral", {"num_experts_per_tok": 4}, "num_experts_per_tok = 4"),
        ("qwen3_moe", {"mlp_only_layers": "all"}, 'mlp_only_layers = "all"'),
    ],
)
def test_a_setting_that_is_not_implemented_is_refused_by_name(name, changed, told, tmp_path):
    with_config(tmp_path, TINY_DECODERS[name][1] | {"model_type": name.partition(",")[0]} | changed)
    assert f"config.json: {told} is not supported, expected " in refused(pretrained, tmp_path)


def test_longrope_limits_texts_and_generation_to_its_short_frequencies(tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "phi3, 4 mini"))
    assert model.preprocessing.longest == 32 and model.notes[0].startswith("texts are limited to 32 tokens")
    prompt = np.random.default_rng(0).integers(53, size=50).tolist()
    whole, end = (list(islice(generate(model, ids, temperature=0), 5)) for ids in (prompt, prompt[-32:]))
    assert whole == end


def test_the_export_of_phi_names_no_code_that_it_lacks(tmp_path):
    save_pretrained(pretrained(write_model(tmp_path / "tiny", "phi3", **PHI)), tmp_path / "mine")
    assert not json.loads((tmp_path / "mine/config.json").read_text())["auto_map"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "settings"),
    [("gpt2", {"attn_pdrop": 0.3, "resid_pdrop": 0, "embd_pdrop": 0}), ("llama", {"attention_dropout": 0.3})],
)
def test_attention_weights_are_dropped_except_by_a_run_of_the_first_edition(name, settings, tmp_path):
    folder, copy = write_model(tmp_path / "tiny", name, **settings), tmp_path / "copy"

    def loss(folder, dropout=None):
        return trained(SoloWorld(), folder, batch_for("Llama"), steps=1, building={"dropout": dropout})[0]

    Published(folder).copy_into(copy, with_types=True)
    (copy / "model.safetensors").symlink_to(folder / "model.safetensors")
    assert loss(copy) == loss(folder) != loss(folder, 0.0)
    (copy / "edition.json").unlink()
    assert loss(copy) == loss(folder, 0.0)
    assert pretrained(copy).notes == ["training leaves out: dropout of attention weights"]


@pytest.mark.thorough
@pytest.mark.parametrize("name", TINY_DECODERS)
def test_a_decoder_is_planned_trained_and_continues_a_text(name, here, tmp_path):
    write_data(tmp_path)
    write_model(tmp_path / "tiny", name)
    code, planned, _ = here("mesh", "--model", "tiny", "-n", 2)
    assert code == 0 and "tensor=2" in planned and ("expert=2" in planned) == ("mixtral" in name or "moe" in name)
    assert (
        here("--model", "tiny", "--data", "chats.jsonl", "--steps", 2, "--precision", "bf16", "--folder", "run")[0] == 0
    )
    assert here("generate", "run", "--prompt", "how is the tea")[0] == 0
