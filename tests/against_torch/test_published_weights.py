"""The published weights of each family, against transformers and timm. They come from the Hugging Face hub."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import published_in_torch as theirs  # noqa: E402
from published import batch_for, trained  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.engines.solo import SoloWorld  # noqa: E402
from mpitrain.models import pretrained, save_pretrained  # noqa: E402
from mpitrain.parallel import ShardedParameters  # noqa: E402

pytestmark = pytest.mark.published

LR = 1e-5

MODELS = {
    "distilgpt2": ("distilbert/distilgpt2", "GPT2LMHeadModel", None),
    "gpt2": ("openai-community/gpt2", "GPT2LMHeadModel", None),
    "smollm2": ("HuggingFaceTB/SmolLM2-135M-Instruct", "LlamaForCausalLM", None),
    "bert": ("google-bert/bert-base-uncased", "BertForSequenceClassification", 3),
    "bert, masked words": ("google-bert/bert-base-uncased", "BertForMaskedLM", None),
    "resnet-50": ("microsoft/resnet-50", "ResNetForImageClassification", None),
    "timm": ("timm/resnet18.a1_in1k", "TimmWrapperForImageClassification", None),
    "wav2vec2": ("facebook/wav2vec2-base-960h", "Wav2Vec2ForSequenceClassification", 3),
}


class Case:
    """A model, its export without any training, and what transformers computes with the original."""

    def __init__(self, folder, name, architecture, classes):
        self.name, self.architecture, self.folder = name, architecture, folder
        self.batch = batch_for(architecture, 4, vocabulary=30000, side=96, sound=8000)
        self.model = pretrained(name, classes=classes)
        save_pretrained(self.model, folder)
        original = theirs.loaded(name, architecture, head_from=folder if classes else None)
        self.outputs, self.losses = theirs.outputs(original, self.batch), theirs.losses(original, self.batch, LR)


@pytest.fixture(scope="module", params=MODELS)
def case(request, tmp_path_factory):
    case = Case(tmp_path_factory.mktemp("model"), *MODELS[request.param])
    yield case
    (case.folder / "model.safetensors").unlink()


def test_outputs(case):
    theirs.assert_same_outputs(case.model.predict(case.batch.inputs, case.batch.mask), case.outputs, case.batch)


def test_an_untrained_export_has_the_original_tensors(case):
    original, exported = case.model.published.tensors, load_file(case.folder / "model.safetensors")
    new = {name for name in exported if name not in original}
    assert all(name.startswith(("classifier.", "projector.")) for name in new)
    for name in exported.keys() - new:
        if "num_batches_tracked" not in name:
            assert str(exported[name].dtype) == f"torch.{original[name].dtype.name}", name
            assert np.array_equal(exported[name].float().numpy(), original[name].astype(np.float32)), name


def test_ten_steps_and_their_export(case, tmp_path):
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch, lr=LR)
    np.testing.assert_allclose(losses, case.losses, atol=1e-3)
    save_pretrained(case.model, tmp_path, weights)
    exported = theirs.loaded(tmp_path, case.architecture)
    theirs.assert_same_outputs(outputs, theirs.outputs(exported, case.batch), case.batch)
    (tmp_path / "model.safetensors").unlink()


@pytest.mark.parametrize(
    "options", [{"strategy": ShardedParameters}, {"mesh": "tensor=2"}, {"mesh": "pipeline=2"}], ids=str
)
def test_losses_on_two_ranks(case, options):
    if "Image" in case.architecture and options.get("mesh") == "tensor=2":
        pytest.skip("a ResNet has no layer that tensor parallelism splits")
    run = virtual.run(lambda world: trained(world, case.folder, case.batch, lr=LR, steps=3, **options)[0], 2)
    np.testing.assert_allclose(run.results[0], case.losses[:3], atol=1e-3)
