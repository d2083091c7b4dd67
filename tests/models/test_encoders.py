"""The families of encoders without transformers: their published settings, what is refused, dropout and meshes."""

import json

import numpy as np
import pytest
from published import TINY, batch_for, trained, write_model
from published_encoders import TINY_ENCODERS
from refusals import refused

from mpitrain import nn, virtual
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import Pretrained, pretrained
from mpitrain.models.published.source import Published
from mpitrain.nn.container import leaves
from mpitrain.parallel import ShardedParameters


def published(folder, family, **settings):
    (folder / "config.json").write_text(json.dumps({"model_type": family} | settings))
    return Published(folder)


@pytest.mark.parametrize(
    ("family", "settings", "classes", "count", "longest"),
    [
        ("distilbert", {"sinusoidal_pos_embds": True, "tie_weights_": True, "qa_dropout": 0.1}, 2, 66_955_010, 512),
        ("roberta", {"max_position_embeddings": 514, "type_vocab_size": 1}, None, 124_697_433, 512),
        (
            "xlm-roberta",
            {"max_position_embeddings": 514, "type_vocab_size": 1, "vocab_size": 250002, "output_past": True},
            2,
            278_045_186,
            512,
        ),
        ("modernbert", {"position_embedding_type": "absolute", "reference_compile": False}, None, 149_655_232, 8192),
        ("vit", {"encoder_stride": 16}, 1000, 86_567_656, 0),
        ("dinov2", {"hidden_size": 384, "num_attention_heads": 6, "image_size": 518}, 1000, 22_825_192, 0),
    ],
)
def test_the_published_sizes_have_the_parameters_that_transformers_counts(
    tmp_path, family, settings, classes, count, longest
):
    model = Pretrained(published(tmp_path, family, **settings), classes)
    assert sum(np.prod(one.shape) for one in model.parameters()) == count  # but for DINOv2's mask_token
    assert (model.published.longest, model.notes) == (longest, [])


@pytest.mark.parametrize(
    ("family", "setting", "value"),
    [
        ("distilbert", "activation", "mish"),
        ("distilbert", "n_heads", 5),
        ("roberta", "position_embedding_type", "relative_key"),
        ("roberta", "pad_token_id", 511),
        ("roberta", "pad_token_id", -50265),
        ("xlm-roberta", "is_decoder", True),
        ("modernbert", "rope_scaling", {"rope_type": "yarn"}),
        ("modernbert", "rope_parameters", 3),
        ("modernbert", "sliding_window", 1),
        ("modernbert", "layer_types", ["full_attention"]),
        ("modernbert", "classifier_pooling", "max"),
        ("modernbert", "hidden_activation", "relu"),
        ("modernbert", "num_attention_heads", 256),
        ("vit", "num_channels", 1),
        ("vit", "patch_size", 225),
        ("vit", "image_size", [224]),
        ("vit", "head_dim", 32),
        ("dinov2", "mlp_ratio", 0.001),
    ],
)
def test_a_setting_that_is_not_implemented_is_refused_by_name(tmp_path, family, setting, value):
    told = refused(published, tmp_path, family, **{setting: value})
    assert f"config.json: {setting} = {json.dumps(value)} is not supported, expected " in told


def test_stochastic_depth_is_named_as_left_out(tmp_path):
    model = Pretrained(published(tmp_path, "dinov2", drop_path_rate=0.1), 2)
    assert model.notes == ["training leaves out: stochastic depth"]


@pytest.mark.parametrize(
    ("family", "setting"),
    [(family, "attention_probs_dropout_prob") for family in ("bert", "roberta", "vit", "dinov2")]
    + [(family, "attention_dropout") for family in ("distilbert", "modernbert", "wav2vec2")],
)
def test_only_new_runs_drop_weights_of_attention(tmp_path, family, setting):
    def rates(**options):
        model = Pretrained(published(tmp_path, family, **{setting: 0.25}), 2, **options)
        return {layer.dropout for _, layer in leaves(model) if isinstance(layer, nn.Attention)}

    assert (rates(), rates(dropout=0)) == ({0.25}, {0})
    (tmp_path / "types.json").write_text("{}")  # as in the runs of earlier releases
    assert rates() == {0}


def test_roberta_takes_texts_up_to_its_last_position(tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "roberta"))
    assert np.isfinite(model.predict(np.full((1, 16), 7))).all()
    assert "a sequence of 17: expected at most 16, the number of" in refused(model.predict, np.full((1, 17), 7))


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("name", "ranks", "options"),
    [
        ("distilbert, words", 3, {"mesh": "sequence=3"}),
        ("modernbert, words", 2, {"mesh": "sequence=2"}),
        ("modernbert", 7, {"strategy": ShardedParameters, "recompute": True}),
        ("roberta", 4, {"mesh": "data=2,tensor=2", "strategy": ShardedParameters}),
        ("xlm-roberta, untied words", 3, {"mesh": "pipeline=3"}),
        ("vit", 7, {"strategy": ShardedParameters}),
        ("dinov2", 4, {"mesh": "data=2,tensor=2", "recompute": True}),
        ("dinov2, gated", 4, {"mesh": "pipeline=2,tensor=2", "microbatches": 3, "pipeline": "zero_bubble"}),
    ],
)
@pytest.mark.parametrize("lora", [None, 2])
def test_training_with_dropout_on_a_mesh_equals_one_rank(tmp_path, name, ranks, options, lora):
    def run(world, **options):
        building = {"lora": lora, "dropout": 0.2}
        return trained(world, folder, batch, lr=0.01, steps=3, building=building, precision="fp64", **options)[0]

    folder, batch = write_model(tmp_path / "tiny", name), batch_for(TINY[name][0])
    found = virtual.run(lambda world: run(world, **options), ranks).results[0]
    np.testing.assert_allclose(found, run(SoloWorld()), rtol=1e-8)


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("name", [name for name in TINY_ENCODERS if "," not in name])
def test_the_losses_on_a_device_are_those_of_the_cpu(tmp_path, name, precision):
    folder, batch, device = write_model(tmp_path / "tiny", name), batch_for(TINY[name][0], 3, side=15), find("emulated")
    with reach_devices(SoloWorld(), device) as world:
        found = trained(world, folder, batch, steps=2, device=device, precision=precision)[0]
    expected = trained(SoloWorld(), folder, batch, steps=2)[0]
    np.testing.assert_allclose(found, expected, rtol=1e-4 if precision == "fp32" else 0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("name", [name for name in TINY_ENCODERS if "," not in name])
def test_the_planner_needs_only_the_settings(here, tmp_path, name):
    published(tmp_path, name, **TINY[name][1])
    code, out, err = here("mesh", "--model", tmp_path, "-n", 2)
    assert code == 0 and "--mesh data=2 " in out, err
