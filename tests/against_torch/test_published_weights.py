"""The published weights of each family, against transformers and timm. They come from the Hugging Face hub."""

import shutil

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import published_in_torch as theirs  # noqa: E402
from page_reader import follow  # noqa: E402
from page_steps import Step, steps_of  # noqa: E402
from published import batch_for, trained  # noqa: E402
from safetensors.torch import load_file  # noqa: E402
from suites import FULL  # noqa: E402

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
    "distilbert": ("distilbert/distilbert-base-uncased", "DistilBertForMaskedLM", None),
    "sst-2": (
        "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
        "DistilBertForSequenceClassification",
        None,
    ),
    "roberta": ("FacebookAI/roberta-base", "RobertaForSequenceClassification", 3),
    "xlm-r": ("FacebookAI/xlm-roberta-base", "XLMRobertaForMaskedLM", None),
    "modernbert": ("answerdotai/ModernBERT-base", "ModernBertForMaskedLM", None),
    "vit": ("google/vit-base-patch16-224", "ViTForImageClassification", None),
    "dinov2": ("facebook/dinov2-small", "Dinov2ForImageClassification", 3),
    "resnet-50": ("microsoft/resnet-50", "ResNetForImageClassification", None),
    "timm": ("timm/resnet18.a1_in1k", "TimmWrapperForImageClassification", None),
    "wav2vec2": ("facebook/wav2vec2-base-960h", "Wav2Vec2ForSequenceClassification", 3),
}
SMALLEST = ("distilgpt2", "smollm2", "sst-2", "dinov2", "timm", "wav2vec2")
"""Decoders, an encoder, images and sound. The suite torch has a tiny model of every family."""


class Case:
    """A model, its export without any training, and what transformers computes with the original."""

    def __init__(self, folder, name, architecture, classes):
        self.name, self.architecture, self.folder = name, architecture, folder
        self.batch = batch_for(architecture, 4, 30000, 2 if "sst-2" in name else 3, side=64, sound=8000)
        if "ViT" in architecture:  # transformers takes only the published size
            self.batch = batch_for(architecture, 2, side=224)
            self.batch = self.batch._replace(inputs=self.batch.inputs[:, :, :224].copy())
        if "Roberta" in architecture:  # which has one type of tokens
            self.batch = self.batch._replace(inputs=self.batch.inputs[0])
        self.is_resnet = "resnet" in name
        self.model = pretrained(name, classes=classes)
        save_pretrained(self.model, folder)
        original = theirs.loaded(name, architecture, head_from=folder if classes else None)
        self.outputs, batch = theirs.outputs(original, self.batch), self.batch
        # Batch norm over few images amplifies rounding: PyTorch's own losses in float32 and float64 differ by 0.05.
        self.options = {"lr": LR, "precision": "fp64" if self.is_resnet else "fp32"}
        if self.is_resnet:
            original, batch = original.double(), batch._replace(inputs=batch.inputs.astype(np.float64))
        self.losses = theirs.losses(original, batch, LR)
        # For XLM-R, PyTorch's own losses in the two types differ by 0.002, and float64 takes 9 GB.
        self.tolerance = 1e-2 if "xlm" in name else 1e-3


@pytest.fixture(scope="module", params=MODELS if FULL else SMALLEST)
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
    losses, weights, outputs = trained(SoloWorld(), case.folder, case.batch, **case.options)
    np.testing.assert_allclose(losses, case.losses, atol=case.tolerance)
    save_pretrained(case.model, tmp_path, weights)
    exported = theirs.loaded(tmp_path, case.architecture)
    theirs.assert_same_outputs(outputs, theirs.outputs(exported, case.batch), case.batch)
    (tmp_path / "model.safetensors").unlink()


@pytest.mark.published(one_in=3)
@pytest.mark.parametrize(
    "options", [{"strategy": ShardedParameters}, {"mesh": "tensor=2"}, {"mesh": "pipeline=2"}], ids=str
)
def test_losses_on_two_ranks(case, options):
    if case.is_resnet and options.get("mesh") == "tensor=2":
        pytest.skip("a ResNet has no layer that tensor parallelism splits")
    options = options | case.options
    run = virtual.run(lambda world: trained(world, case.folder, case.batch, steps=3, **options)[0], 2)
    np.testing.assert_allclose(run.results[0], case.losses[:3], atol=1e-3)


def test_the_page_leads_from_a_text_to_a_model_that_transformers_loads(tmp_path):
    # transformers and PEFT import torchvision here, since timm has installed it
    prepare = Step("python", f"import runpy; runpy.run_path({theirs.__file__!r})")
    follow([prepare, *steps_of("fine-tune-a-pretrained-model")], tmp_path)
    shutil.rmtree(tmp_path)
