"""How far gradients with --precision int16 are from those of float32: python benchmarks/int16_accuracy.py [MODEL ...]

Each pretrained model gets one step on 4 texts of 128 tokens from this project's tutorial: decoders predict the next
token, and encoders learn random classes. A figure is the median, over all parameters, of the norm of the gradient's
error over the norm of the gradient. TF32 is simulated in the same products, by rounding their factors to 10 bits.
`planted` multiplies one column of every large product's left factor by 1,000, and divides that row of the right one.

It needs the extra [hub], and kernels with products on integers, as MPITRAIN_KERNELS=avx2 has.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

import mpitrain
from mpitrain.base.native import compiled
from mpitrain.data import from_dataset
from mpitrain.models import CLASSES, NEXT_TOKEN, pretrained
from mpitrain.ops.product_precision import lack_of_integers

MODELS = {
    "openai-community/gpt2": None,
    "HuggingFaceTB/SmolLM2-135M-Instruct": None,
    "google-bert/bert-base-uncased": 4,
    "FacebookAI/xlm-roberta-base": 4,
}
"""The number of classes of each; None for a decoder."""

TEXTS, LENGTH = 4, 128


def as_float32(factor: np.ndarray) -> np.ndarray:
    """Return a copy of a kernel's argument, which is bfloat16 if it has two bytes."""
    return (factor.astype(np.uint32) << 16).view(np.float32) if factor.itemsize == 2 else factor.copy("K")


def in_tf32(a: np.ndarray, b: np.ndarray, *rest: Any) -> None:
    a, b = (((as_float32(one).view(np.uint32) + 0x1000) & 0xFFFFE000).view(np.float32) for one in (a, b))
    FLOATS(a, b, *rest, False)


def planted(a: np.ndarray, b: np.ndarray, *rest: Any) -> None:
    a, b = as_float32(a), as_float32(b)
    a[..., 7] *= 1000
    b[:, 7] /= 1000
    INTEGERS(a, b, *rest)


def gradients(name: str, product: Callable[..., None]) -> dict[str, np.ndarray]:
    """Return the gradients of a model's first step, with this function for its large products."""
    tokenizer = Tokenizer.from_file(hf_hub_download(name, "tokenizer.json"))
    ids = np.array(tokenizer.encode((Path(__file__).parents[1] / "docs/start/tutorial.md").read_text()).ids)
    texts, classes = ids[: TEXTS * (LENGTH + 1)].reshape(TEXTS, -1), MODELS[name]
    pairs = list(zip(texts[:, :-1], np.arange(TEXTS) if classes else texts[:, 1:], strict=True))
    model, task = pretrained(name, classes=classes, dropout=0.0), CLASSES if classes else NEXT_TOKEN
    with (
        mock.patch.object(compiled(), "integer_matmul", product),
        mpitrain.Trainer(
            mpitrain.init(), model, task, from_dataset(pairs, pairs), lr=1e-9, global_batch=TEXTS, precision="int16"
        ) as trainer,
    ):
        trainer.step()
        return trainer.gradients()


def median_error(found: dict[str, np.ndarray], exact: dict[str, np.ndarray]) -> float:
    return float(np.median([np.linalg.norm(found[key] - one) / np.linalg.norm(one) for key, one in exact.items()]))


if __name__ == "__main__":
    if lack := lack_of_integers():
        sys.exit(f"{lack}: expected kernels with products on integers, as with MPITRAIN_KERNELS=avx2")
    FLOATS, INTEGERS = compiled().matmul, compiled().integer_matmul
    print("| model | int16 | planted | TF32 |\n| --- | ---: | ---: | ---: |")
    for model_name in sys.argv[1:] or MODELS:
        of_floats = gradients(model_name, lambda *given: FLOATS(*given, False))
        errors = [median_error(gradients(model_name, way), of_floats) for way in (INTEGERS, planted, in_tf32)]
        print(f"| {model_name} | {' | '.join(f'{error:.1e}' for error in errors)} |", flush=True)
