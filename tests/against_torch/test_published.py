"""Tiny random models of each family, against transformers: outputs, training on meshes, generation and export."""

import json
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import published_in_torch as theirs  # noqa: E402
from own_files import write_photos  # noqa: E402
from PIL import Image  # noqa: E402
from published import TINY, batch_for, trained, write_data, write_model  # noqa: E402
from published_encoders import TINY_ENCODERS  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.engines.solo import SoloWorld  # noqa: E402
from mpitrain.models import generate, pretrained, save_pretrained  # noqa: E402
from mpitrain.parallel import ShardedGradients, ShardedOptimiser, ShardedParameters  # noqa: E402

pytestmark = pytest.mark.torch
gate = pytest.mark.gate

TRANSFORMERS = [name for name in TINY if "resnet" not in name]


def gated(name, *more):
    """Return a case on several ranks. Of those with `TINY_ENCODERS`, the gate has time only for one family."""
    return pytest.param(name, *more, marks=[gate] * (name not in TINY_ENCODERS or name == "dinov2"))


class Case:
    def __init__(self, folder, name):
        self.architecture, settings = TINY[name]
        self.folder, self.batch = theirs.saved(folder, self.architecture, settings), batch_for(self.architecture)
        self.outputs = theirs.outputs(self.load(), self.batch)
        self.losses = theirs.losses(self.load(), self.batch)

    def load(self, folder=None):
        return theirs.loaded(folder or self.folder, self.architecture)


@pytest.fixture(scope="module")
def cases():
    return {}


@pytest.fixture
def case(name, cases, tmp_path_factory):
    if name not in cases:
        cases[name] = Case(tmp_path_factory.mktemp("model"), name)
    return cases[name]


@pytest.mark.parametrize("name", TINY)
@gate
def test_outputs_equal_those_of_transformers(case):
    model = pretrained(case.folder)
    theirs.assert_same_outputs(model.predict(case.batch.inputs, case.batch.mask), case.outputs, case.batch)
    assert [note for note in model.notes if not note.startswith("training leaves out")] == []


@pytest.mark.parametrize("name", TINY)
@gate
def test_ten_steps_give_the_losses_of_pytorch_and_the_export_gives_our_outputs(case, tmp_path):
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch)
    np.testing.assert_allclose(losses, case.losses, atol=1e-4)
    assert losses[-1] < losses[0] - 0.01
    save_pretrained(pretrained(case.folder), tmp_path, weights)
    theirs.assert_same_outputs(outputs, theirs.outputs(case.load(tmp_path), case.batch), case.batch)


@pytest.mark.parametrize(
    ("name", "ranks", "strategy"),
    [gated(name, 3, ShardedParameters) for name in TINY if "," not in name or "masked" in name]
    + [gated("gpt2", 2, ShardedOptimiser), gated("llama", 5, ShardedGradients), gated("bert", 8, ShardedParameters)],
)
def test_sharded_losses_are_the_same(case, ranks, strategy):
    run = virtual.run(lambda world: trained(world, case.folder, case.batch, strategy=strategy), ranks)
    np.testing.assert_allclose(run.results[0][0], case.losses, atol=1e-4)


MESHES = [(3, "tensor=3"), (4, "pipeline=2,tensor=2")]


@pytest.mark.torch(one_in=3)
@pytest.mark.parametrize(("ranks", "mesh"), MESHES)
@pytest.mark.parametrize("name", TRANSFORMERS)
def test_losses_on_meshes_are_the_same(case, ranks, mesh):
    run = virtual.run(lambda world: trained(world, case.folder, case.batch, steps=4, mesh=mesh, microbatches=2), ranks)
    np.testing.assert_allclose(run.results[0][0], case.losses[:4], atol=1e-4)


@pytest.mark.parametrize("name", ["gpt2", "llama", "bert", "wav2vec2"])
@gate
def test_lora_changes_weights_by_its_rank_and_the_export_merges_it(case, tmp_path):
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch, lr=1e-2, building={"lora": 2})
    assert losses[0] == pytest.approx(case.losses[0], abs=1e-5) and losses[-1] < losses[0] - 0.1
    save_pretrained(pretrained(case.folder, lora=2), tmp_path, weights)
    before, after = case.load(), case.load(tmp_path)
    theirs.assert_same_outputs(outputs, theirs.outputs(after, case.batch), case.batch)
    for name, new in after.state_dict().items():
        old = before.state_dict()[name]
        if name.startswith(("classifier", "projector", "bert.pooler")):
            assert not torch.equal(old, new), name
            continue
        adapted = old.ndim == 2 and any(part in name for part in (".h.", ".layer.", ".layers."))
        assert torch.linalg.matrix_rank(new - old, atol=1e-5) == 2 if adapted else torch.equal(old, new), name


@pytest.mark.parametrize(
    ("name", "dtype"),
    [("gpt2", "float32"), ("llama", "bfloat16"), ("llama, untied", "float16"), ("bert", "bfloat16")]
    + [("bert, masked words", "float32"), ("resnet", "float16"), ("wav2vec2", "bfloat16")],
)
@gate
def test_an_untrained_export_of_sharded_files_has_the_original_tensors_in_their_type(name, dtype, tmp_path):
    source = theirs.saved(tmp_path / "in", *TINY[name], getattr(torch, dtype), max_shard_size=5000)
    files = list(source.glob("*.safetensors"))
    original = {name: tensor for file in files for name, tensor in load_file(file).items()}
    original.pop("wav2vec2.masked_spec_embed", None)
    save_pretrained(pretrained(source), tmp_path / "out")
    exported = load_file(tmp_path / "out/model.safetensors")
    assert len(files) > 1 and exported.keys() == original.keys()
    for key, tensor in original.items():
        assert exported[key].dtype == tensor.dtype and torch.equal(exported[key], tensor), key
    assert json.loads((tmp_path / "out/config.json").read_text())["dtype"] == dtype


@pytest.mark.parametrize("name", ["gpt2", "llama", "llama, untied"])
@gate
def test_generation_with_the_cache_takes_the_tokens_of_transformers(case):
    prompt = [5, 9, 3]
    expected = case.load().generate(torch.tensor([prompt]), max_new_tokens=12, do_sample=False, eos_token_id=None)
    assert list(islice(generate(pretrained(case.folder), prompt, temperature=0), 12)) == expected[0, 3:].tolist()


@pytest.mark.parametrize(("kind", "head"), [("BertModel", "head"), ("BertForMaskedLM", "pool, head")])
@gate
def test_a_new_head_is_named_and_exported_with_its_classes(kind, head, tmp_path):
    model = pretrained(theirs.saved(tmp_path / "in", kind, TINY["bert"][1]), classes=["no", "yes"])
    assert model.notes[0] == f"new layers, with random weights: {head}"
    save_pretrained(model, tmp_path / "out")
    loaded, batch = theirs.loaded(tmp_path / "out", "BertForSequenceClassification"), batch_for("Bert")
    assert loaded.config.id2label == {0: "no", 1: "yes"}
    theirs.assert_same_outputs(model.predict(batch.inputs, batch.mask), theirs.outputs(loaded, batch), batch)


@pytest.mark.parametrize("name", ["gpt2", "bert"])
@gate
def test_an_export_has_the_tokenizer_of_its_training(name, here, tmp_path):
    write_data(tmp_path)
    (write_model(tmp_path / "tiny", name) / "vocab.txt").write_text("[UNK]\n")
    other = (tmp_path / "tiny/tokenizer.json").read_text().replace('"dear"', '"Hi"')
    (tmp_path / "other.json").write_text(other)
    assert (
        here(
            *[
                "--model",
                "tiny",
                "--tokenizer",
                "other.json",
                "--data",
                "letters.txt",
                "--steps",
                "1",
                "--folder",
                "run",
            ]
        )[0]
        == 0
    )
    assert here("checkpoint", "export", "run", "-o", "mine")[0] == 0
    assert transformers.AutoTokenizer.from_pretrained("mine")("Hi friend", add_special_tokens=False).input_ids == [
        9,
        10,
    ]


@gate
def test_an_export_has_the_processor_of_its_training(here, tmp_path):
    write_data(tmp_path)
    write_photos(tmp_path / "photos")
    for name in ("resnet", "wav2vec2"):
        (write_model(tmp_path / name, name) / "preprocessor_config.json").unlink()
    Path("wav2vec2/processor_config.json").write_text('{"feature_extractor": {"sampling_rate": 8000}}')
    for name, data in (("resnet", "photos --image-size 24"), ("wav2vec2", "sounds")):
        assert here(*f"--model {name} --data {data} --steps 1 --folder {name}-run".split())[0] == 0
        assert here("checkpoint", "export", f"{name}-run", "-o", f"{name}-out")[0] == 0
    assert transformers.AutoFeatureExtractor.from_pretrained("wav2vec2-out").sampling_rate == 8000
    assert here("predict", "resnet-run", "photos", "-o", "ours.npy")[0] == 0
    files = [line.partition("\t")[0] for line in here("predict", "resnet-run", "photos")[1].splitlines()]
    processor = transformers.ConvNextImageProcessorPil.from_pretrained("resnet-out")
    pixels = processor([Image.open(Path("photos", file)).convert("RGB") for file in files], return_tensors="pt")
    logits = theirs.loaded(Path("resnet-out"), "ResNetForImageClassification").eval()(**pixels).logits
    np.testing.assert_allclose(np.load("ours.npy"), logits.detach(), atol=1e-5)
