"""Three libraries' usual scripts, which know nothing of mpitrain: torch_trainers.py trainer|accelerate|lightning

Rank 0 prints the class of the process group, the number of ranks and the weights, as JSON.
"""

import json
import os
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)
torch.manual_seed(0)
INPUTS, NETWORK = torch.randn(64, 8), torch.nn.Linear(8, 2)
LABELS = (INPUTS.sum(1) > 0).long()


def loss_of(network, inputs, labels):
    return torch.nn.functional.cross_entropy(network(inputs), labels)


def report():
    if dist.get_rank() == 0:
        found = type(dist.group.WORLD).__module__, dist.get_world_size(), NETWORK.weight.flatten().tolist()
        print(f"\n{json.dumps(found)}", flush=True)


def trainer():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = NETWORK

        def forward(self, inputs, labels):
            return {"loss": loss_of(self.network, inputs, labels)}

    samples = [{"inputs": inputs, "labels": labels} for inputs, labels in zip(INPUTS, LABELS, strict=True)]
    options = TrainingArguments("out", use_cpu=True, learning_rate=0.01, eval_strategy="epoch", disable_tqdm=True)
    Trainer(Model(), options, train_dataset=samples, eval_dataset=samples[:13]).train()
    report()


def accelerate():
    from accelerate import Accelerator

    accelerator, optimiser = Accelerator(cpu=True), torch.optim.AdamW(NETWORK.parameters(), 0.01)
    model, optimiser, batches = accelerator.prepare(NETWORK, optimiser, DataLoader(TensorDataset(INPUTS, LABELS), 8))
    for batch in batches:
        optimiser.zero_grad()
        accelerator.backward(loss_of(model, *batch))
        optimiser.step()
    assert torch.equal(torch.cat([accelerator.gather_for_metrics(labels) for _, labels in batches]), LABELS)
    report()


def lightning(backend=None):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.strategies import DDPStrategy

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.network = NETWORK

        def training_step(self, batch):
            return loss_of(self.network, *batch)

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    batches, strategy = DataLoader(TensorDataset(INPUTS, LABELS), 8), DDPStrategy(process_group_backend=backend)
    options = {"max_epochs": 2, "logger": False, "enable_progress_bar": False}
    Trainer(accelerator="cpu", devices=2, strategy=strategy, **options).fit(Model(), batches, batches)
    report()


def lightning_by_name():
    """Then Lightning takes means by ReduceOp.AVG, of the integer size of a batch too."""
    import mpitrain.torch  # noqa: F401 - makes the backend known

    lightning("mpitrain")


globals()[sys.argv[1]]()
if type(dist.group.WORLD).__module__.startswith("torch."):
    os._exit(0)  # gloo's threads may abort a Python that shuts down: PyTorch's issue 190489
