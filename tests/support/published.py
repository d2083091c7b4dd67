"""Tiny models of each family as transformers saves them, batches for them, and a training of ours on those."""

import numpy as np

import mpitrain
from mpitrain.data import Batch
from mpitrain.models import CLASSES, pretrained
from mpitrain.optim import AdamW

VOCABULARY, LENGTH, CLASS_COUNT, BATCH, STEPS = 53, 11, 3, 6, 10

TEXT = {"vocab_size": VOCABULARY, "bos_token_id": 1, "eos_token_id": 2, "initializer_range": 0.2}
ENCODER = {"hidden_size": 24, "num_attention_heads": 6, "num_hidden_layers": 2, "intermediate_size": 31}
GPT2 = TEXT | {"n_embd": 24, "n_head": 6, "n_layer": 2, "n_positions": 16}
LLAMA = TEXT | ENCODER | {"num_key_value_heads": 3, "pad_token_id": 2, "tie_word_embeddings": True}
BERT = TEXT | ENCODER | {"max_position_embeddings": 16, "num_labels": CLASS_COUNT}
RESNET = {"embedding_size": 8, "hidden_sizes": [16, 24], "depths": [2, 1], "num_labels": CLASS_COUNT}
WAV2VEC2 = ENCODER | {
    "conv_dim": [8, 8, 10], "conv_kernel": [10, 3, 2], "conv_stride": [5, 2, 2], "num_conv_pos_embeddings": 6,
    "num_conv_pos_embedding_groups": 2, "classifier_proj_size": 7, "num_labels": CLASS_COUNT, "initializer_range": 0.2,
}  # fmt: skip

TINY = {
    "gpt2": ("GPT2LMHeadModel", GPT2),
    "gpt2, untied": (
        "GPT2LMHeadModel",
        GPT2 | {"tie_word_embeddings": False, "activation_function": "gelu", "n_inner": 9},
    ),
    "llama": ("LlamaForCausalLM", LLAMA),
    "llama, untied": (
        "LlamaForCausalLM",
        LLAMA
        | {"tie_word_embeddings": False, "head_dim": 8, "attention_bias": True, "mlp_bias": True, "rope_theta": 50.0},
    ),
    "bert": ("BertForSequenceClassification", BERT),
    "bert, masked words": ("BertForMaskedLM", BERT),
    "resnet": ("ResNetForImageClassification", RESNET),
    "resnet, basic": (
        "ResNetForImageClassification",
        RESNET | {"layer_type": "basic", "downsample_in_first_stage": True},
    ),
    "resnet, early stride": ("ResNetForImageClassification", RESNET | {"downsample_in_bottleneck": True}),
    "wav2vec2": ("Wav2Vec2ForSequenceClassification", WAV2VEC2),
    "wav2vec2, large": (
        "Wav2Vec2ForSequenceClassification",
        WAV2VEC2
        | {"do_stable_layer_norm": True, "feat_extract_norm": "layer", "conv_bias": True, "num_conv_pos_embeddings": 5},
    ),
}
"""The class of transformers and the settings of each."""


def batch_for(architecture, count=BATCH, vocabulary=VOCABULARY, classes=CLASS_COUNT, side=33, sound=400):
    """Return random samples for a class of transformers. Sequences have padding on the right."""
    generator = np.random.default_rng(7)
    labels = generator.integers(classes, size=count)
    if "Image" in architecture:
        return Batch(generator.standard_normal((count, side, side + 4, 3), np.float32), labels)
    length = sound if "Wav2Vec2" in architecture else LENGTH
    mask = np.arange(length) < np.linspace(length, length // 2, count)[:, None]
    if "Wav2Vec2" in architecture:
        return Batch((generator.standard_normal((count, length), np.float32) * mask)[..., None], labels, mask)
    ids = generator.integers(1, vocabulary, (count, length + 1))
    ids[:, 2] = 2  # Llama's padding is a real token, too
    if "Bert" not in architecture:
        return Batch(ids[:, :-1].copy(), np.where(mask, ids[:, 1:], -100), mask)
    inputs = ids[:, :-1] * mask, (np.arange(length) > 3) * mask.astype(np.int64)
    hidden = mask & (generator.random(mask.shape) < 0.4)
    return Batch(inputs, np.where(hidden, ids[:, 1:], -100) if "Masked" in architecture else labels, mask)


class OneBatch:
    """Samples that are one batch, which is also held out."""

    def __init__(self, batch):
        self.count = self.test_count = len(batch.targets)
        self.batch = self.test_batch = batch.rows


def trained(world, folder, batch, *, lr=1e-3, steps=STEPS, strategy="sync", building=(), **options):
    """Return the losses of AdamW's steps on one batch, the weights after them, and the outputs of these."""
    model = pretrained(folder, **{"dropout": 0.0, **dict(building)})
    with mpitrain.Trainer(
        world,
        model,
        CLASSES,
        OneBatch(batch),
        AdamW,
        strategy,
        lr=lr,
        global_batch=len(batch.targets),
        epochs=steps,
        **options,
    ) as trainer:
        losses = [trainer.step().loss for _ in range(steps)]
        return losses, dict(trainer.weights()), trainer.predict(batch.inputs, batch.mask)
