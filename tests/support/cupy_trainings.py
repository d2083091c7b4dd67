"""The trainings that CuPy must do as the CPU does: over the mock (tests/real_cupy) and on a GPU (tests/gpu)."""

import json
import re
from pathlib import Path

import numpy as np
from own_files import write_photos
from published import write_data, write_model
from task_data import write_task_data

from mpitrain.models import MODELS
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel.pipeline_schedules import SCHEDULES
from mpitrain.parallel.strategies.catalogue import COMPRESSORS

PROGRAM = Path(__file__).parents[1] / "real_cupy" / "trainings.py"

TOLERANCES = {"fp32": (2e-5, 2e-3), "tf32": (1e-3, 0.02), "fp16": (1e-3, 0.02), "bf16": (5e-3, 0.1)}
"""Of a loss, and of the change of a weight. The last three types round to 2^-11, 2^-11 and 2^-8."""

# With SGD, the change of a weight is a sum of its gradients. Adam would hide a wrong factor, and magnify rounding.
TINY = {
    "mlp": "--data images.npz --hidden 6",
    "cnn": "--data images.npz --channels 2 3 --hidden 8",
    "resnet20": "--data images.npz",
    "resnet56": "--data images.npz",
    "gpt": "--data text.txt",
    "wav": "--data series.npz --channels 4 5",
    "textcnn": "--data reviews.csv --target stars --inputs text --channels 4 5",
    "dlrm": "--data ratings.csv --hidden 8",
    "drive": "--data angles.npz --channels 2 3 --hidden 8",
    "unet": "--data masks.npz --channels 2 4",
}
MODEL = {name: f"--model {name} {TINY[name]} --optimiser sgd --lr 0.05" for name in MODELS}
MLP, GPT, WAV = MODEL["mlp"], MODEL["gpt"], MODEL["wav"]

STRATEGIES = ("sync", "local(every=2)", "diloco(every=2)", "dpsgd", "sgp", "median", "trimmed_mean")
STRATEGIES += ("gossip", "tracking", "d2", "quasi_global", "relaysum")
ON_ONE_RANK = {
    **{name: [f"{MODEL[name]} --precision {kind}" for kind in TOLERANCES] for name in MODELS},
    "resnet56": [f"{MODEL['resnet56']} --lr 0.001"],  # so deep that it magnifies rounding; resnet20 has its layers
    "without graphs": [
        f"{MODEL[name]} --precision bf16 --graphs=false" for name in ("mlp", "cnn", "gpt", "wav", "dlrm")
    ],
    "more in graphs": [f"{GPT} --graphs --dropout 0.1 --microbatches 2 --recompute"],
    "optimisers": [
        # After a very short first trial, the loss's last bit decides which length a line search tries next.
        f"{MLP.replace('sgd', name)} --average 0.9 {'--lr 1' if name == 'lbfgs' else '--clip 1'}"
        for name in OPTIMISERS
    ],
}
ON_TWO_RANKS = {
    "strategies": [f"{MLP} --strategy {name} --precision {kind}" for name in STRATEGIES for kind in ("fp32", "bf16")],
    "compression": [
        *(f"{MLP} --compress {name}" for name in COMPRESSORS),
        *(f"{MLP} --strategy {name} --compress topk" for name in ("diloco(every=2)", "dpsgd")),
    ],
    "sharding": [
        f"{GPT} --shard {what} --precision {kind}"
        for what in ("optimiser", "gradients", "parameters")
        for kind in ("fp32", "bf16")
    ],
    "pipelines": [f"{GPT} --size small --mesh pipeline=2 --microbatches 2 --pipeline {name}" for name in SCHEDULES],
    "others": [
        f"{GPT} --mesh tensor=2 --precision bf16 --recompute",
        f"{WAV} --batch-norm sync",
        f"{WAV} --batch-norm local --graphs",
        f"{MLP} --algorithm ring --precision fp16",
    ],
}
MESHES = [
    f"{GPT} --mesh data=2,tensor=2 --shard parameters",
    f"{GPT} --mesh data=2,pipeline=2 --microbatches 2 --shard optimiser --precision bf16",
    f"{GPT} --mesh pipeline=2,tensor=2 --microbatches 2",
    f"{GPT} --experts 3 --dropout 0.1 --mesh expert=2,sequence=2",
    "--model unet --data masks.npz --channels 4 4 --global-batch 4 --mesh data=2,space=2",
]
HYBRIDS = [
    *(f"{MLP} --mesh shard=2 --clip 1 --strategy {name}" for name in STRATEGIES),
    *(f"{MLP} --mesh shard=2 --compress qsgd --precision {kind}" for kind in ("bf16", "fp16")),
    *(f"{MLP} --compress qsgd --precision {kind}" for kind in ("bf16", "fp16")),
    f"{GPT} --mesh shard=2 --shard optimiser --precision bf16 --bucket-bytes 64",
    f"{GPT} --mesh sequence=2 --strategy local(every=2)",
    f"{MLP.replace('sgd', 'muon')} --mesh shard=2,tensor=2",
]
HALOS = ["--model unet --data tall.npz --channels 4 4 --global-batch 4 --mesh space=3"]

PRETRAINED = {
    "next token": ("gpt2", "letters.txt"),
    "chats": ("llama", "chats.jsonl --lora 2"),
    "masked words": ("bert, masked words", "letters.txt"),
    "classes": ("bert", "reviews.csv --target stars --inputs text"),
    "numbers": ("bert", "reviews.csv --target price --inputs text"),
    "images": ("resnet", "photos"),
    "audio": ("wav2vec2", "sounds"),
    "tags": ("bert", "tags.conll"),
    "embeddings": ("bert", "pairs.csv --global-batch 6"),
    "preferences": ("llama", "preferences.jsonl --target chosen,rejected"),
    "transcription": ("wav2vec2, large", "speech"),
}


def write_tiny_data(folder):
    random, count = np.random.default_rng(0), 48
    images, labels = random.standard_normal((count, 12, 12, 2), np.float32), np.arange(count) % 3
    np.savez(folder / "images.npz", images=images, labels=labels)
    np.savez(folder / "angles.npz", images=images, angles=random.standard_normal(count, np.float32))
    np.savez(folder / "masks.npz", images=images, masks=images.argmax(-1))
    tall = images.reshape(count, -1, 3, 2)  # thick slabs on 3 ranks, and thin ones after a pooling
    np.savez(folder / "tall.npz", images=tall, masks=tall.argmax(-1))
    np.savez(folder / "series.npz", series=images.reshape(count, -1, 6), labels=labels)
    (folder / "text.txt").write_text("All work and no play makes Jack a dull boy.\n" * 24)
    rows = (f"user{n % 7},item{n % 5},{1 + n * n % 5}\n" for n in range(count))
    (folder / "ratings.csv").write_text("".join(["user,item,rating\n", *rows]))
    write_data(folder)


def pretrained_trainings(folder, task):
    """Write the model and the data for a task of `PRETRAINED`. Return the options of its trainings."""
    name, data = PRETRAINED[task]
    write_model(folder / "tiny", name)
    write_task_data(folder)
    write_photos(folder / "photos")
    options = f"--model tiny --data {data} --optimiser sgd --lr 0.05"
    return [options, f"{options} --graphs"] if task in ("chats", "classes") else [options]  # graphs with masks


def precision_of(options):
    return re.search(r"--precision (\w+)|$", options)[1] or "fp32"


def is_close(found, precision):
    """Deep models with ReLU and batch norm magnify rounding. They may differ by twice its effect on the CPU.

    The loss gets more: its effect there is one draw, for resnet20 in bfloat16 from 0.003 to 0.013 by the seed.
    """
    allowed = np.maximum(TOLERANCES[precision], np.multiply((4, 2), found["rounding"]))
    return all(np.less(found["differences"], allowed))


def checked_results(ended, every, engine):
    """Return what `PROGRAM` has printed for `every` training. Fail if one differs from the CPU's.

    `ended` is its exit code, its output and its errors.
    """
    code, out, errors = ended
    assert code == 0 and "Traceback" not in errors, errors[:4000] + errors[4000:][-4000:]
    results, wrong = [json.loads(line) for line in out.splitlines() if line.startswith("{")], []
    for options, found in zip(every, results, strict=True):
        print(options, found)
        assert (found["steps"], found["engine"]) == (4, engine), options
        # qsgd rounds to 8 bits at random, by a number's place in the padded vector.
        if "differences" in found and not is_close(found, "bf16" if "qsgd" in options else precision_of(options)):
            wrong.append(f"{options}: {found}")
    assert not wrong, "\n".join(["differs from the CPU:", *wrong])
    return results
