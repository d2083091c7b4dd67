"""A model's folder gives the network that transformers makes of it: tied or not, with its adapter, and grown."""

import json

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import published_in_torch as theirs  # noqa: E402
from published import TINY, VOCABULARY, add_tokens, batch_for, trained, write_tokenizer  # noqa: E402
from refusals import refused  # noqa: E402
from safetensors.torch import load_file, save_file  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.models import pretrained, save_pretrained  # noqa: E402
from mpitrain.parallel import ShardedParameters  # noqa: E402

pytestmark = pytest.mark.torch

TABLES = {
    "gpt2": ("transformer.wte.weight", "lm_head.weight"),
    "llama": ("model.embed_tokens.weight", "lm_head.weight"),
    "bert, masked words": ("bert.embeddings.word_embeddings.weight", "cls.predictions.decoder.weight"),
}


def assert_same_network(folder, architecture, expected=None):
    """Assert that our network of a folder, and its export in transformers, compute what transformers does with it."""
    model, batch = pretrained(folder), batch_for(architecture)
    expected = theirs.outputs(expected or getattr(transformers, architecture).from_pretrained(folder), batch)
    theirs.assert_same_outputs(model.predict(batch.inputs, batch.mask), expected, batch)
    save_pretrained(model, folder.with_name("out"))
    theirs.assert_same_outputs(
        theirs.outputs(theirs.loaded(folder.with_name("out"), architecture), batch), expected, batch
    )
    return model


@pytest.mark.gate
@pytest.mark.parametrize("stored", ["table", "head", "both, equal", "both, different", "both, not tied"])
@pytest.mark.parametrize("name", TABLES)
def test_a_head_is_tied_if_transformers_ties_it(name, stored, tmp_path):
    (architecture, settings), (table, head) = TINY[name], TABLES[name]
    folder = theirs.saved(tmp_path / "in", architecture, settings | {"tie_word_embeddings": "not" not in stored})
    tensors = load_file(folder / "model.safetensors")
    if stored == "head":
        tensors[head] = tensors.pop(table)
    elif stored in ("both, equal", "both, different"):
        tensors[head] = tensors[table].clone()
        tensors[head][-1, -1] += stored == "both, different"
    if name.startswith("bert") and stored == "both, different":
        tensors["cls.predictions.decoder.bias"] = torch.randn(VOCABULARY)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    loaded = getattr(transformers, architecture).from_pretrained(folder)
    model = assert_same_network(folder, architecture, loaded)
    assert bool(model.ties) == (loaded.get_parameter(table) is loaded.get_parameter(head))
    notes = [note for note in model.notes if not note.startswith("training leaves out")]
    assert [note[:20] for note in notes] == ["the head is not tied"] * (stored == "both, different")


def test_a_head_beside_tensors_without_their_prefix_is_kept(tmp_path):
    folder = theirs.saved(tmp_path / "in", *TINY["gpt2, untied"])
    tensors = load_file(folder / "model.safetensors")
    save_file({name.removeprefix("transformer."): one for name, one in tensors.items()}, folder / "model.safetensors")
    assert_same_network(folder, "GPT2LMHeadModel")


@pytest.mark.parametrize("architectures", [None, ["MyBertForSequenceClassification"]])
def test_a_classifier_is_kept_whatever_its_class_is_called(architectures, tmp_path):
    file = theirs.saved(tmp_path / "in", *TINY["bert"]) / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"architectures": architectures}))
    assert_same_network(file.parent, "BertForSequenceClassification")


def add_adapter(folder, architecture, **settings):
    """Save an adapter with random weights beside a model. Return the model with it."""
    peft = pytest.importorskip("peft")
    model = getattr(transformers, architecture).from_pretrained(folder)
    model = peft.get_peft_model(model, peft.LoraConfig(**{"r": 2, "lora_alpha": 5} | settings))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.2 * torch.randn_like(parameter) * parameter.requires_grad
    model.save_pretrained(folder)
    return model


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        pytest.param("llama", {"target_modules": "all-linear"}, marks=pytest.mark.gate),
        pytest.param("gpt2", {"target_modules": ["c_attn", "c_proj"], "bias": "all"}, marks=pytest.mark.gate),
        ("llama", {"use_rslora": True, "rank_pattern": {"v_proj": 4}, "alpha_pattern": {"1.self_attn.q_proj": 9}}),
        ("llama", {"modules_to_save": ["lm_head", "norm"]}),
        ("llama", {"target_modules": ["lm_head"]}),
        ("llama", {"target_modules": ["embed_tokens"]}),
        ("llama, untied", {"target_modules": ["embed_tokens", "lm_head", "o_proj"], "bias": "lora_only"}),
        ("gpt2", {"target_modules": ["c_proj", "lm_head"]}),
        ("bert", {"task_type": "SEQ_CLS"}),
        ("bert, masked words", {"layers_to_transform": [1], "target_modules": ["query", "dense"]}),
        ("wav2vec2", {"target_modules": ["k_proj", "out_proj"], "modules_to_save": ["classifier"]}),
    ],
    ids=str,
)
def test_an_adapter_beside_the_weights_is_applied(name, settings, tmp_path):
    architecture = TINY[name][0]
    folder = theirs.saved(tmp_path / "in", *TINY[name])
    model = assert_same_network(folder, architecture, add_adapter(folder, architecture, **settings))
    assert any("adapter" in note for note in model.notes) and not any("not used" in note for note in model.notes)


def test_an_adapter_brings_its_classifier(tmp_path):
    folder = theirs.saved(tmp_path / "in", "BertModel", TINY["bert"][1])
    adapted = add_adapter(folder, "BertForSequenceClassification", task_type="SEQ_CLS")
    assert_same_network(folder, "BertForSequenceClassification", adapted)


@pytest.mark.parametrize(("setting", "value"), [("use_dora", True), ("init_lora_weights", "pissa")])
def test_an_adapter_that_is_no_plain_lora_is_refused(setting, value, tmp_path):
    folder = theirs.saved(tmp_path / "in", *TINY["llama"])
    add_adapter(folder, "LlamaForCausalLM", **{setting: value})
    told = refused(pretrained, folder)
    assert f"adapter_config.json: {setting} = {json.dumps(value)} is not supported" in told and "merge_and" in told


@pytest.mark.parametrize(
    "name", [pytest.param("llama, untied", marks=pytest.mark.gate), "gpt2", "bert", "bert, masked words"]
)
def test_a_larger_tokenizer_grows_the_tables_as_transformers_does(name, tmp_path):
    architecture = TINY[name][0]
    folder = theirs.saved(tmp_path / "in", *TINY[name])
    write_tokenizer(folder, name)
    add_tokens(folder, "<a>", "<b>", "<c>")
    resized, batch = theirs.loaded(folder, architecture), batch_for(architecture, vocabulary=VOCABULARY + 3)
    resized.resize_token_embeddings(VOCABULARY + 3)
    if "masked" in name:  # whose tied bias transformers fills with zeros, unlike that of any other head
        resized.cls.predictions.bias.data[VOCABULARY:] = resized.cls.predictions.bias[:VOCABULARY].mean()
    assert (
        "the table of tokens grows from 53 to 56 rows, for the tokenizer"
        in assert_same_network(folder, architecture, resized).notes
    )
    losses = theirs.losses(resized, batch, steps=3)
    for ranks, options in ((5, {"strategy": ShardedParameters}), (3, {"mesh": "tensor=3"})):
        run = virtual.run(lambda world, options=options: trained(world, folder, batch, steps=3, **options), ranks)
        np.testing.assert_allclose(run.results[0][0], losses, atol=1e-3)
