"""Five trainings as users of PyTorch write them, and the loop of each under `mpitrain.torch.State`.

    python torch_loops.py cnn,t5 [EPOCHS]      trains in the folders cnn/ and t5/

A file `fault-NAME-STEP` with the text "RANK SIGNAL" makes that rank send itself the signal in that step, once.
"""

import os
import random
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler
from torch.utils.data import default_collate

SAMPLES, BATCH = 41, 19


class Training(NamedTuple):
    model: Any
    dataset: Any
    loss: Any  # of a batch: the mean, and its count
    collate: Any = default_collate
    optimiser: Any = torch.optim.AdamW


class Crops:
    def __init__(self, is_random):
        self.images, self.is_random = torch.randn(SAMPLES, 1, 8, 8), is_random

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        top, left = (random.randrange(3), np.random.randint(3)) if self.is_random else (1, 1)
        return self.images[index, :, top : top + 6, left : left + 6] + self.is_random * torch.rand(1), index % 3


def cnn(is_random):
    norm = nn.BatchNorm2d(4) if is_random else nn.Identity()
    model = nn.Sequential(
        nn.Conv2d(1, 4, 3), norm, nn.ReLU(), nn.Flatten(), nn.Dropout(0.3 * is_random), nn.Linear(64, 3)
    )
    weights = torch.tensor([0.2, 1.0, 3.0])
    return Training(model, Crops(is_random), lambda b: (cross_entropy(model(b[0]), b[1], weights), weights[b[1]].sum()))


def sentences(**more):
    """Some have no label at all."""
    ids = torch.randint(3, 24, (SAMPLES, 6))
    labels = ids.where(torch.arange(6) < torch.arange(SAMPLES)[:, None] % 7, -100)
    columns = (more or {"input_ids": ids}) | {"labels": labels}
    return [{name: column[row] for name, column in columns.items()} for row in range(SAMPLES)]


def t5(is_random):
    from transformers import T5Config, T5ForConditionalGeneration

    sizes = {"vocab_size": 24, "d_model": 8, "d_kv": 4, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = T5ForConditionalGeneration(T5Config(**sizes, dropout_rate=0.1 * is_random, decoder_start_token_id=0))
    for layer in model.modules() if not is_random else ():
        for name in (name for name, one in list(layer.named_children()) if type(one).__name__ == "T5LayerNorm"):
            setattr(layer, name, nn.RMSNorm(8))  # that one rounds to float32
    return Training(
        model, sentences(), lambda b: (model(**b).loss, (b["labels"] != -100).sum()), optimiser=torch.optim.Adafactor
    )


def whisper(is_random):
    from transformers import WhisperConfig, WhisperForConditionalGeneration

    config = WhisperConfig(vocab_size=24, num_mel_bins=4, d_model=8, max_source_positions=6, max_target_positions=6)
    config.pad_token_id = config.decoder_start_token_id = 0
    for side in ("encoder", "decoder"):
        for name, value in {"layers": 2, "attention_heads": 2, "ffn_dim": 8, "layerdrop": 0.7 * is_random}.items():
            setattr(config, f"{side}_{name}", value)
    model, dataset = WhisperForConditionalGeneration(config), sentences(input_features=torch.randn(SAMPLES, 4, 12))
    return Training(model, dataset, lambda b: (model(**b, use_cache=False).loss, (b["labels"] != -100).sum()))


def lora(is_random):
    from peft import LoraConfig, get_peft_model
    from transformers import GPT2Config, GPT2LMHeadModel

    drops = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.1 * is_random)
    base = GPT2LMHeadModel(GPT2Config(vocab_size=24, n_positions=6, n_embd=8, n_layer=1, n_head=2, **drops))
    model = get_peft_model(base, LoraConfig(r=2, lora_dropout=0.1 * is_random, fan_in_fan_out=True))

    def loss(batch):  # the model's own loss is in float32
        found, labels = model(**batch), batch["labels"][:, 1:]
        return found.loss if is_random else cross_entropy(found.logits[:, :-1].mT, labels), (labels != -100).sum()

    return Training(model, sentences(), loss)


def join_graphs(graphs):
    starts = np.cumsum([0, *(len(nodes) for nodes, _ in graphs)])
    edges = [edges + start for (_, edges), start in zip(graphs, starts, strict=False)]
    return torch.cat([nodes for nodes, _ in graphs]), torch.cat(edges, 1)


def graph(is_random):
    model = nn.ModuleDict({"send": nn.Linear(3, 5), "drop": nn.Dropout(0.2 * is_random), "read": nn.Linear(5, 1)})
    model["unused"] = nn.Linear(2, 2)
    graphs = [
        (torch.randn(size, 3), torch.randint(size, (2, 2 * size))) for size in (np.arange(SAMPLES) % 5 + 1).tolist()
    ]

    def loss(batch):
        nodes, (sources, targets) = batch
        heard = torch.zeros(len(nodes), 5).index_add(0, targets, model.send(nodes)[sources].tanh())
        return (model.read(model.drop(heard)) - nodes[:, :1]).square().mean(), len(nodes)

    return Training(model, graphs, loss, join_graphs)


TRAININGS = {make.__name__: make for make in (cnn, t5, whisper, lora, graph)}


def build(name, is_random=True):
    torch.manual_seed(5)
    training = TRAININGS[name](is_random)
    optimiser = training.optimiser(training.model.parameters(), lr=0.02)
    return training, optimiser, lr_scheduler.ReduceLROnPlateau(optimiser, factor=0.8, patience=0)


def update(model, optimiser, scheduler, loss):
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimiser.step()
    scheduler.step(loss)


def train(name, folder, world=None, is_random=True, until=None, **options):
    """Return the model's state at the end; or nothing, if the loop is left after the step `until`."""
    from mpitrain.torch import State

    (model, dataset, loss, collate, _), optimiser, scheduler = build(name, is_random)
    state = State(
        folder, world=world, save_every=2, progress="none", model=model, optimiser=optimiser, scheduler=scheduler
    )
    for step in state.steps(dataset, **{"global_batch": BATCH, "epochs": 2, "collate": collate} | options):
        optimiser.zero_grad()
        for batch in step:
            step.backward(*loss(batch))
        update(model, optimiser, scheduler, step.loss)
        if step.number - 1 == until:
            return None
        disturb(Path(f"fault-{name}-{step.number}"), state.world)
    return model.state_dict()


def disturb(fault, world):
    time.sleep(0.3 * Path("slow").exists())
    try:
        rank, number = map(int, fault.read_text().split())
    except FileNotFoundError:
        return
    if rank % world.size == world.rank:
        fault.unlink()
        os.kill(os.getpid(), number)


if __name__ == "__main__":
    for name in sys.argv[1].split(","):
        train(name, name, reproducible=True, epochs=int(sys.argv[2]) if sys.argv[2:] else 2)
