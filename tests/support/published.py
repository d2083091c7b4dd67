"""Tiny models of each family as transformers saves them, batches for them, and a training of ours on those."""

import json
import wave

import numpy as np
import tokenizer_json
from published_decoders import TINY_DECODERS
from published_encoders import ENCODER_PREPROCESSORS, TINY_ENCODERS

import mpitrain
from mpitrain.data import Batch
from mpitrain.models import CLASSES, pretrained, save_pretrained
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
    **TINY_ENCODERS,
}
"""The class of transformers and the settings of each."""

SPECIAL = {
    "unk_token": "[UNK]",
    "bos_token": "[CLS]",
    "eos_token": "[SEP]",
    "pad_token": "[PAD]",
    "mask_token": "[MASK]",
}
WORDS = [
    "user", "assistant", ":", ".", "dear", "friend", "the", "tea", "soup", "is", "was", "good", "bad", "hot", "cold",
    "how", "thank", "you",
]  # fmt: skip
TEMPLATE = (
    "{% for message in messages %}{{ message.role }} : {{ message.content }} {{ eos_token }} {% endfor %}"
    "{% if add_generation_prompt %}assistant : {% endif %}"
)
PREPROCESSORS = {
    "resnet": {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 16}, "crop_pct": 0.875},
    "wav2vec2": {"sampling_rate": 8000, "do_normalize": True, "return_attention_mask": True},
    **ENCODER_PREPROCESSORS,
}


def write_model(folder, name, dtype=None, **changed):
    """Write a tiny model of `TINY` or `TINY_DECODERS` with random weights, without transformers. Return the folder."""
    architecture, settings = (TINY | TINY_DECODERS)[name]
    family, plan = name.partition(",")[0], folder.with_name(f"{folder.name}-plan")
    plan.mkdir(parents=True)
    (plan / "config.json").write_text(json.dumps(settings | {"model_type": family, "architectures": [architecture]}))
    if family in PREPROCESSORS:
        (plan / "preprocessor_config.json").write_text(json.dumps(PREPROCESSORS[family]))
    else:
        write_tokenizer(plan, family)
    save_pretrained(pretrained(plan, from_scratch=True), folder, dtype=dtype)
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | changed))
    return folder


def write_tokenizer(folder, family):
    tokens = [*SPECIAL.values(), *WORDS]
    tokens += [f"word{number}" for number in range(VOCABULARY - len(tokens))]
    model = {"type": "WordLevel", "vocab": tokenizer_json.numbered(tokens), "unk_token": "[UNK]"}
    frame = {"type": "BertProcessing", "sep": ["[SEP]", 2], "cls": ["[CLS]", 1]} if "bert" in family else None
    tokenizer_json.write(
        folder / "tokenizer.json", model, SPECIAL.values(), pre_tokenizer={"type": "Whitespace"}, post_processor=frame
    )
    (folder / "tokenizer_config.json").write_text(json.dumps(SPECIAL | {"chat_template": TEMPLATE}))


def add_tokens(folder, *tokens):
    """Give the tokenizer in a folder more special tokens."""
    tokenizer_json.add_special(folder / "tokenizer.json", tokens)


def write_data(folder):
    """Write letters.txt, chats.jsonl, reviews.csv and sounds/, in the words of the tiny tokenizer."""
    generator = np.random.default_rng(0)
    dishes = [(generator.choice(["tea", "soup"]), generator.choice(["good", "bad"])) for _ in range(60)]
    (folder / "letters.txt").write_text(
        "".join(f"dear friend the {one} was {how} . thank you\n" for one, how in dishes)
    )
    answers = {"tea": "the tea is hot .", "soup": "the soup is cold . thank you"}
    turns = [[("user", f"how is the {one}"), ("assistant", answers[one])] for one, _ in dishes]
    chats = [{"messages": [{"role": role, "content": text} for role, text in chat]} for chat in turns]
    (folder / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    rows = [
        f"the {one} was {how}{' thank you' * (n % 3)} word{n % 29},"
        f"{1 + 4 * (how == 'good')},{1000 + 90.5 * len(how) + n}"
        for n, (one, how) in enumerate(dishes)
    ]
    (folder / "reviews.csv").write_text("\n".join(["text,stars,price", *rows]))
    for number in range(24):
        (path := folder / "sounds" / ("low", "high")[number % 2]).mkdir(parents=True, exist_ok=True)
        with wave.open(str(path / f"{number}.wav"), "w") as file:
            file.setparams((1, 2, 8000, 0, "NONE", ""))
            file.writeframes((9000 * np.sin(np.arange(300 + 5 * number) * (0.2 + number % 2))).astype("<i2").tobytes())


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
    if "bert" not in architecture.lower():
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
