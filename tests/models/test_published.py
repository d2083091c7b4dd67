"""Published models without transformers: what is refused, slices, LoRA, meshes, and the export's care."""

import json
import shutil
from itertools import islice

import numpy as np
import pytest
from published import TINY, VOCABULARY, OneBatch, batch_for, trained, write_model
from refusals import refused
from safetensors.numpy import load_file, save_file

import mpitrain
from mpitrain import nn, virtual
from mpitrain.base.files.tensor_files import open_safetensors
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, generate, pretrained, save_pretrained
from mpitrain.models.published.hub import is_folder
from mpitrain.nn.container import leaves
from mpitrain.nn.layers.lora import Adapter
from mpitrain.nn.notes import notes_on
from mpitrain.parallel import ShardedParameters
from mpitrain.testing import check_gradients


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    class Folders(dict):
        def __missing__(self, name):
            return self.setdefault(name, write_model(tmp_path_factory.mktemp("models") / "tiny", name))

    return Folders()


@pytest.mark.parametrize(
    ("name", "setting", "value"),
    [
        ("gpt2", "model_type", "t5"),
        ("gpt2", "scale_attn_by_inverse_layer_idx", True),
        ("gpt2", "add_cross_attention", True),
        ("gpt2", "activation_function", "mish"),
        ("gpt2", "n_head", 5),
        ("gpt2", "n_layer", "two"),
        ("gpt2", "auto_map", {"AutoModel": "mine.Model"}),
        ("llama", "quantization_config", {"bits": 4}),
        ("llama", "num_key_value_heads", 4),
        ("bert", "position_embedding_type", "relative_key"),
        ("bert", "is_decoder", True),
        ("bert", "pruned_heads", {"0": [1]}),
        ("resnet", "hidden_act", "gelu"),
        ("resnet", "depths", [1, 1, 1]),
        ("wav2vec2", "add_adapter", True),
        ("wav2vec2", "use_weighted_layer_sum", True),
    ],
)
def test_a_setting_that_is_not_implemented_is_refused_by_name(folders, tmp_path, name, setting, value):
    config = json.loads((folders[name] / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(config | {setting: value}))
    assert f"config.json: {setting} = {json.dumps(value)} is not supported, expected " in refused(pretrained, tmp_path)


def test_another_family_is_refused_as_such_whatever_its_settings(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "whisper", "is_encoder_decoder": true}')
    assert 'model_type = "whisper" is not supported, expected one of gpt2, llama' in refused(pretrained, tmp_path)


def test_only_the_layers_that_are_not_used_are_called_so(tmp_path):
    file = write_model(tmp_path / "tiny", "bert, masked words") / "model.safetensors"
    save_file(load_file(file) | {"cls.seq_relationship.bias": np.ones(2, np.float32)}, file)
    assert pretrained(file.parent).notes[-1] == "pretrained layers for another task are not used: cls.seq_relationship"
    assert pretrained(file.parent, classes=2).notes[-1] == "the pretrained head is not used: cls"


def test_metadata_may_be_null(tmp_path):
    header = b'{"__metadata__": null, "x": {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}}'
    (file := tmp_path / "x.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + b"\7")
    assert open_safetensors(file)["x"].tolist() == load_file(file)["x"].tolist() == [7]


Q = "base_model.model.model.layers.0.self_attn.q_proj"


@pytest.mark.parametrize(
    ("settings", "shapes", "told"),
    [
        ({}, None, "adapter_config.json without adapter_model.safetensors, expected the adapter as safetensors"),
        ({"peft_type": "IA3"}, {}, 'adapter_config.json: peft_type = "IA3" is not supported, expected "LORA"; save'),
        ({"lora_alpha": "8"}, {}, 'lora_alpha = "8" is not supported, expected a number above 0'),
        ({"new_in_peft": 1}, {}, "new_in_peft = 1 is not supported, expected plain LoRA"),
        ({}, {f"{Q}.lora_A.weight": (2, 24)}, "for model.layers.0.self_attn.q_proj fit no weight of the model"),
        ({}, {f"{Q}.lora_A.weight": (2, 24), f"{Q}.lora_B.weight": (25, 2)}, "fit no weight of the model"),
        ({}, {f"{Q}.lora_magnitude_vector": (24,)}, "lora_magnitude_vector has no place in the model"),
        ({"alpha_pattern": {"(": 2}}, {f"{Q}.lora_A.weight": (2, 24), f"{Q}.lora_B.weight": (24, 2)}, "alpha_pattern"),
    ],
)
def test_an_adapter_that_cannot_be_applied_is_refused(folders, tmp_path, settings, shapes, told):
    folder = shutil.copytree(folders["llama"], tmp_path / "tiny")
    (folder / "adapter_config.json").write_text(json.dumps({"peft_type": "LORA"} | settings))
    if shapes is not None:
        tensors = {name: np.ones(shape, np.float32) for name, shape in shapes.items()}
        save_file(tensors, folder / "adapter_model.safetensors")
    assert told in refused(pretrained, folder)
    assert "would apply to the export" in refused(save_pretrained, pretrained(folder, from_scratch=True), folder)


def test_what_is_left_out_or_unknown_is_named(tmp_path):
    folder = write_model(tmp_path / "tiny", "wav2vec2", colour="blue")
    unknown = "unknown settings in config.json have no effect: colour"
    assert pretrained(folder).notes == ["training leaves out: LayerDrop", unknown]
    assert pretrained(folder, dropout=0).notes == [unknown]


@pytest.mark.parametrize(
    ("changed", "told"),
    [
        ({"n_layer": 3}, "no tensor transformer.h.2.ln_1.weight, expected one of shape (24,)"),
        ({"n_layer": 1}, "has no place in the model of its config.json"),
        ({"n_positions": 20}, "transformer.wpe.weight has shape (16, 24), expected (20, 24)"),
    ],
)
def test_weights_of_another_size_are_refused(tmp_path, changed, told):
    assert told in refused(pretrained, write_model(tmp_path / "tiny", "gpt2", **changed))


def test_files_that_are_cut_off_or_pickles_are_refused(tmp_path):
    file = write_model(tmp_path / "tiny", "gpt2") / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-9])
    assert "model.safetensors: truncated" in refused(pretrained, file.parent)
    file.rename(file.with_name("pytorch_model.bin"))
    assert "pickles such as pytorch_model.bin are never read" in refused(pretrained, file.parent)
    assert pretrained(file.parent, from_scratch=True).predict(np.array([[1, 2]])).shape == (1, 2, VOCABULARY)
    file.with_name("model.safetensors.index.json").write_text('{"weight_map": {"a": "../other.safetensors"}}')
    assert "files in the same folder" in refused(pretrained, file.parent)


def test_old_names_of_tensors_are_read(folders, tmp_path):
    file, batch = write_model(tmp_path / "old", "bert") / "model.safetensors", batch_for("Bert")
    tensors = {
        name.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"): tensor
        for name, tensor in load_file(file).items()
    }
    save_file(tensors | {"bert.embeddings.position_ids": np.arange(16)}, file)
    old, new = (pretrained(folder).predict(batch.inputs, batch.mask) for folder in (file.parent, folders["bert"]))
    assert np.array_equal(old, new)


@pytest.mark.parametrize("name", ["llama, untied", "resnet", "wav2vec2"])
def test_any_slice_of_an_imported_array_is_that_of_the_whole(folders, name):
    generator = np.random.default_rng(0)
    for _, layer in leaves(pretrained(folders[name])):
        for array in notes_on(layer).stored.values():
            box = tuple(slice(*sorted(generator.choice(side + 1, 2, replace=False))) for side in array.shape)
            assert np.array_equal(array[box], np.asarray(array)[box])


@pytest.mark.parametrize("name", ["gpt2", "bert", "wav2vec2"])
def test_dropout_is_the_models_own_unless_it_is_given(folders, name):
    def rates(**options):
        return {layer.p for _, layer in leaves(pretrained(folders[name], **options)) if isinstance(layer, nn.Dropout)}

    assert (rates(), rates(dropout=0), rates(dropout=0.3)) == ({0.1}, set(), {0.3})


def test_options_that_would_do_nothing_are_refused(folders, tmp_path):
    assert "a ResNet has no dropout" in refused(pretrained, folders["resnet"], dropout=0.5)
    headless = write_model(tmp_path / "tiny", "bert", architectures=["BertModel"])
    assert "no head for tokens" in refused(pretrained, headless, lora=2)


def test_rounded_copies_of_weights_are_not_exported(folders, tmp_path):
    model, samples = pretrained(folders["gpt2"]), OneBatch(batch_for("GPT2"))
    with mpitrain.Trainer(SoloWorld(), model, CLASSES, samples, lr=0.1, global_batch=6, precision="bf16") as trainer:
        trainer.step()
        save_pretrained(model, tmp_path / "own")
        save_pretrained(model, tmp_path / "exact", dict(trainer.weights()))
    np.testing.assert_equal(*(load_file(tmp_path / name / "model.safetensors") for name in ("own", "exact")))


@pytest.mark.parametrize(
    "classes", [["LABEL_2", "LABEL_0", "LABEL_1"], ["label_2", "label_0", "label_1"], ["2", "0", "1"]]
)
def test_a_head_is_kept_for_its_classes_in_any_order(folders, classes):
    batch = batch_for("Bert")
    usual, other = (pretrained(folders["bert"], classes=one).predict(batch.inputs) for one in (None, classes))
    np.testing.assert_allclose(other, usual[:, [2, 0, 1]], atol=1e-6)


def test_a_revision_may_have_slashes():
    assert [is_folder(name) for name in ("a/b", "a/b@refs/pr/1", "./a/b", "a/b/c", "a/b/")] == [False] * 2 + [True] * 3


@pytest.mark.parametrize(
    "layer", [nn.Linear(4, 6, activation="gelu"), nn.Attention(4, 4, True, 100.0, key_heads=2, head_width=2)], ids=repr
)
def test_the_gradients_of_adapters(layer):
    layer.adapter = Adapter(3, 2.0)
    assert sum("lora" in parameter.name for parameter in layer.parameters()) in (2, 4)
    check_gradients(layer, np.random.default_rng(0).standard_normal((3, 5, 4)))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "ranks", "options"),
    [
        ("llama", 3, {"mesh": "tensor=3"}),
        ("llama", 8, {"mesh": "data=2,pipeline=2,tensor=2", "microbatches": 2, "pipeline": "zero_bubble"}),
        ("gpt2", 5, {"strategy": ShardedParameters, "recompute": True}),
        ("bert", 4, {"mesh": "data=2,tensor=2", "strategy": ShardedParameters}),
        ("bert, masked words", 3, {"mesh": "pipeline=3"}),
        ("wav2vec2", 2, {"mesh": "tensor=2"}),
    ],
)
def test_lora_with_dropout_on_a_mesh_equals_one_rank(folders, name, ranks, options):
    def run(world, **options):
        building = {"lora": 2, "dropout": None}
        return trained(world, folders[name], batch, lr=0.01, steps=3, building=building, precision="fp64", **options)

    batch = batch_for(TINY[name][0])
    losses, weights, _ = run(SoloWorld())
    found, theirs, _ = virtual.run(lambda world: run(world, **options), ranks).results[0]
    np.testing.assert_allclose(found, losses, rtol=1e-9)
    adapters = [name for name in weights if name.endswith("lora_b")]
    assert len(adapters) == 8 and all(weights[name].any() for name in adapters)
    for key, array in weights.items():
        np.testing.assert_allclose(theirs[key], array, atol=1e-8, err_msg=key)


@pytest.mark.parametrize(("name", "table"), [("gpt2", "embed.weight"), ("bert, masked words", "embed.words.weight")])
def test_tensor_ranks_split_a_tied_vocabulary(folders, name, table):
    def rows(world):
        samples = OneBatch(batch_for(TINY[name][0]))
        trainer = mpitrain.Trainer(
            world, pretrained(folders[name]), CLASSES, samples, lr=1, global_batch=6, mesh="tensor=3"
        )
        return [shape[0] for key, shape in trainer.layout.shapes.items() if shape[1:] == (24,) and key == table]

    assert virtual.run(rows, 3).results == [[17], [18], [18]]


def test_a_trainer_starts_from_the_published_weights_also_in_another_network_and_the_next_goes_on(folders):
    model, samples = pretrained(folders["bert"], dropout=0), OneBatch(batch_for("Bert"))
    published = load_file(folders["bert"] / "model.safetensors")["bert.pooler.dense.weight"].T
    own = nn.Sequential(encoder=model, more=nn.Linear(3, 3))
    for network, key in ((model, "pool.dense.weight"), (own, "encoder.pool.dense.weight")) * 2:
        with mpitrain.Trainer(SoloWorld(), network, CLASSES, samples, lr=0.1, global_batch=6, seed=5) as trainer:
            assert np.array_equal(dict(trainer.weights())[key], published)
            trainer.step()
            assert not np.array_equal(published, published := dict(trainer.weights())[key])


def test_trained_weights_are_not_rounded_unless_that_is_asked_for(tmp_path):
    folder = write_model(tmp_path / "tiny", "llama", "bfloat16")
    _, weights, _ = trained(SoloWorld(), folder, batch_for("Llama"), steps=1, lr=1e-5)
    kept = save_pretrained(pretrained(folder), tmp_path / "out", weights)
    assert np.array_equal(load_file(tmp_path / "out/model.safetensors")["model.norm.weight"], weights["norm.gain"])
    rounded = save_pretrained(pretrained(folder), tmp_path / "out", weights, dtype="bfloat16")
    assert (kept.dtype, rounded.dtype) == ("float32", "bfloat16") and rounded.nbytes < 0.6 * kept.nbytes


def test_an_export_overwrites_no_other_model(folders, tmp_path):
    (tmp_path / "config.json").write_text("{}")
    for folder in (tmp_path, folders["gpt2"]):
        assert "which would be lost" in refused(save_pretrained, pretrained(folders["gpt2"]), folder)


def test_generation_equals_whole_passes_and_goes_on_beyond_the_last_position(folders):
    model, ids = pretrained(folders["gpt2"]), [4, 7]
    drawn = list(islice(generate(model, ids, temperature=0), 40))
    for token in drawn:
        ids = ids[-12:] if len(ids) > 16 else ids
        assert model.predict(np.array([ids]))[0, -1].argmax() == token
        ids = [*ids, token]
