"""Tiny random decoders of each family against transformers: outputs, training on meshes, generation and export."""

import json
from copy import deepcopy
from functools import cached_property
from itertools import islice

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import published_in_torch as theirs  # noqa: E402
from published import batch_for, trained  # noqa: E402
from published_decoders import LLAMA3, LONGROPE, TINY_DECODERS, YARN  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.engines.solo import SoloWorld  # noqa: E402
from mpitrain.models import generate, pretrained, save_pretrained  # noqa: E402
from mpitrain.models.published.decoders import DECODERS  # noqa: E402
from mpitrain.models.published.model import Pretrained  # noqa: E402
from mpitrain.models.published.source import Published  # noqa: E402
from mpitrain.parallel import ShardedParameters  # noqa: E402

pytestmark = pytest.mark.torch

gate = pytest.mark.gate


def names(*in_gate):
    return [pytest.param(name, marks=[gate] * (name in in_gate)) for name in TINY_DECODERS]


class Case:
    def __init__(self, folder, name, **changed):
        self.architecture, settings = TINY_DECODERS[name]
        self.settings = settings | changed
        self.folder = theirs.saved(folder, self.architecture, deepcopy(self.settings))
        self.batch = batch_for(self.architecture)

    def load(self, folder=None):
        return theirs.loaded(folder or self.folder, self.architecture)

    @cached_property
    def losses(self):
        return theirs.losses(self.load(), self.batch)

    def assert_same_outputs(self, folder):
        model, batch = pretrained(folder), self.batch
        theirs.assert_same_outputs(
            model.predict(batch.inputs, batch.mask), theirs.outputs(self.load(folder), batch), batch
        )
        assert [note for note in model.notes if "LongRoPE" not in note] == []

    def as_in_transformers_4(self):
        """Replace config.json by one with only the given settings, and return the folder."""
        file = self.folder / "config.json"
        file.write_text(json.dumps(self.settings | {"model_type": json.loads(file.read_text())["model_type"]}))
        return self.folder


@pytest.fixture(scope="module")
def cases():
    return {}


@pytest.fixture
def case(name, cases, tmp_path_factory):
    if name not in cases:
        cases[name] = Case(tmp_path_factory.mktemp("model"), name)
    return cases[name]


@gate
@pytest.mark.parametrize("name", TINY_DECODERS)
def test_outputs_and_generation_beyond_the_window_equal_those_of_transformers(case):
    case.assert_same_outputs(case.folder)
    prompt = [5, 9, 3, 17, 30, 8]
    given = {"attention_mask": torch.ones(1, 6), "do_sample": False, "eos_token_id": None}
    expected = case.load().generate(torch.tensor([prompt]), max_new_tokens=9, **given)
    assert list(islice(generate(pretrained(case.folder), prompt, temperature=0), 9)) == expected[0, 6:].tolist()


@pytest.mark.parametrize("name", names("llama, 3.1", "gemma3_text"))
def test_the_settings_of_transformers_4_and_their_defaults_are_read(name, tmp_path):
    case = Case(tmp_path, name)
    case.assert_same_outputs(case.as_in_transformers_4())


@pytest.mark.parametrize("kind", DECODERS)
def test_a_config_without_settings_has_the_tensors_of_transformers(kind, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": kind}))
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(tmp_path))
    ours = Pretrained(Published(tmp_path))
    assert sum(map(np.prod, ours.shapes().values())) == model.num_parameters()
    assert ours.published.longest == model.config.max_position_embeddings


@pytest.mark.parametrize(
    ("name", "changed"),
    [
        ("llama, 3.1", {"rope_scaling": {"type": "linear", "factor": 3.0}}),
        ("llama, 3.1", {"rope_scaling": LLAMA3 | {"factor": 32.0, "high_freq_factor": 2.0}}),
        ("llama, 3.1", {"rope_scaling": {"rope_type": "yarn", "factor": 2.0}}),
        ("qwen3", {"rope_scaling": YARN | {"truncate": False, "beta_slow": 0.5, "attention_factor": 1.5}}),
        ("qwen3", {"rope_scaling": YARN | {"mscale": 2.0, "mscale_all_dim": 0.5}, "attention_bias": True}),
        ("phi3, 4 mini", {"rope_scaling": LONGROPE | {"factor": 7.0}}),
        ("phi3, 4 mini", {"rope_scaling": None}),
        ("mistral", {"sliding_window": None}),
        ("qwen2", {"use_sliding_window": False}),
        ("gemma2", {"final_logit_softcapping": None, "layer_types": ["full_attention", "sliding_attention"]}),
        ("mixtral", {"num_experts_per_tok": 1}),
        ("qwen3_moe", {"decoder_sparse_step": 2}),
    ],
)
def test_other_settings_give_the_outputs_of_transformers(name, changed, tmp_path):
    case = Case(tmp_path, name, **changed)
    case.assert_same_outputs(case.folder)
    case.assert_same_outputs(case.as_in_transformers_4())


@pytest.mark.parametrize("name", names("qwen2", "olmo2", "gemma2", "gemma3_text", "qwen3_moe", "phi3, 4 mini"))
def test_ten_steps_give_the_losses_of_pytorch_and_the_export_gives_our_outputs(case, tmp_path):
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch)
    np.testing.assert_allclose(losses, case.losses, atol=1e-4)
    assert losses[-1] < losses[0] - 0.01
    save_pretrained(pretrained(case.folder), tmp_path, weights)
    theirs.assert_same_outputs(outputs, theirs.outputs(case.load(tmp_path), case.batch), case.batch)


def assert_same_losses(case, ranks, **options):
    run = virtual.run(lambda world: trained(world, case.folder, case.batch, **options), ranks)
    np.testing.assert_allclose(run.results[0][0], case.losses[: options.get("steps")], atol=1e-4)


@pytest.mark.parametrize("name", TINY_DECODERS)
def test_sharded_losses_are_the_same(case):
    assert_same_losses(case, 3, strategy=ShardedParameters)


@pytest.mark.torch(one_in=3)
@pytest.mark.parametrize(("ranks", "mesh"), [(3, "tensor=3"), (4, "pipeline=2,tensor=2"), (2, "sequence=2")])
@pytest.mark.parametrize("name", TINY_DECODERS)
def test_losses_on_meshes_are_the_same(case, ranks, mesh):
    assert_same_losses(case, ranks, mesh=mesh, microbatches=2)


@pytest.mark.parametrize(("ranks", "mesh"), [(3, "expert=3"), (4, "pipeline=2,expert=2")])
@pytest.mark.parametrize("name", ["mixtral", "qwen3_moe", "qwen3_moe, partly dense"])
def test_losses_on_expert_ranks_are_the_same(case, ranks, mesh):
    assert_same_losses(case, ranks, mesh=mesh, microbatches=2)


@gate
@pytest.mark.parametrize(("name", "mesh"), [("olmo2", "tensor=2"), ("gemma2", "pipeline=2"), ("qwen3_moe", "expert=2")])
def test_the_first_losses_on_two_ranks_are_the_same(case, mesh):
    assert_same_losses(case, 2, mesh=mesh, steps=3)


@pytest.mark.parametrize("name", ["qwen2", "phi3", "gemma3_text", "mixtral"])
def test_lora_starts_from_the_model_and_the_export_merges_it(case, tmp_path):
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch, lr=1e-2, building={"lora": 2})
    assert losses[0] == pytest.approx(case.losses[0], abs=1e-5) and losses[-1] < losses[0] - 0.1
    save_pretrained(pretrained(case.folder, lora=2), tmp_path, weights)
    theirs.assert_same_outputs(outputs, theirs.outputs(case.load(tmp_path), case.batch), case.batch)


@pytest.mark.parametrize(("name", "mesh"), [("gemma3_text", "tensor=2"), ("qwen3_moe", "expert=2")])
def test_lora_beside_bfloat16_weights_gives_the_losses_of_the_same_in_float32(name, mesh, tmp_path):
    architecture, settings = TINY_DECODERS[name]
    half = theirs.saved(tmp_path / "half", architecture, deepcopy(settings), torch.bfloat16)
    save_pretrained(pretrained(half), tmp_path / "full", dtype="float32")
    batch, options = batch_for(architecture), {"steps": 4, "lr": 1e-2, "building": {"lora": 2}}
    run = virtual.run(lambda world: trained(world, half, batch, mesh=mesh, **options)[0], 2)
    np.testing.assert_allclose(run.results[0], trained(SoloWorld(), tmp_path / "full", batch, **options)[0], atol=1e-4)


@pytest.mark.parametrize("name", ["mixtral", "qwen3_moe, partly dense"])
def test_experts_that_are_saved_as_stacks_are_read(case, tmp_path):
    transformers.AutoModelForCausalLM.from_pretrained(case.folder).save_pretrained(tmp_path, save_original_format=False)
    assert "model.layers.1.mlp.experts.gate_up_proj" in load_file(tmp_path / "model.safetensors")
    case.assert_same_outputs(tmp_path)


def test_for_one_mixture_and_one_text_the_load_is_balanced_as_in_transformers(tmp_path):
    case = Case(tmp_path, "qwen3_moe, partly dense", output_router_logits=True, router_aux_loss_coef=5.0)
    batch, model, expected = case.batch.rows(slice(0, 1)), case.load().train(), []
    optimiser = torch.optim.AdamW(model.parameters(), 1e-3, weight_decay=0.01)
    for _ in range(5):
        result = model(torch.from_numpy(batch.inputs))
        loss = torch.nn.functional.cross_entropy(result.logits[0], torch.from_numpy(batch.targets[0]))
        optimiser.zero_grad()
        (loss + 5.0 * result.aux_loss).backward()
        optimiser.step()
        expected.append(loss.item())
    np.testing.assert_allclose(trained(SoloWorld(), case.folder, batch, steps=5)[0], expected, atol=1e-4)
