"""The built-in gpt trains as GPT-2 does in PyTorch, and transformers computes the same with its export."""

import json
import math
import pydoc_data.topics
import re
import shlex
from pathlib import Path

import numpy as np
import pytest

import mpitrain
from mpitrain import models
from mpitrain.models.recipe import Size

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

pytestmark = pytest.mark.torch

TEXT = "Zoë \x00\x7f\xad 你好\r\n" + "".join(pydoc_data.topics.topics.values())[:30_000]


def test_the_guide_goes_from_a_text_to_a_pipeline(here, capsys):
    Path("book.txt").write_bytes(TEXT.replace("\0", "").encode())
    guide = (Path(__file__).parents[2] / "docs/guides/pretrain-a-gpt.md").read_text("utf-8")
    commands, program, *_ = re.findall(r"(?s)```\w*\n(.*?)```", guide.partition("## On your own text")[2])
    for line in commands.splitlines():
        assert here(*shlex.split(line)[1:])[0] == 0
    exec(program, {})
    assert capsys.readouterr().out == here("generate", "runs/book", "--tokens", 60, "--temperature", 0)[1]
    tokenizer = transformers.AutoTokenizer.from_pretrained("mine")
    assert bytes(ids := tokenizer(TEXT[:100]).input_ids) == TEXT[:100].encode() and tokenizer.decode(ids) == TEXT[:100]


@pytest.mark.gate
def test_an_export_has_the_perplexity_and_the_greedy_text_of_its_run(here):
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    tokenizer.train_from_iterator(
        [TEXT], tokenizers.trainers.BpeTrainer(vocab_size=200, special_tokens=["<|endoftext|>"])
    )
    tokenizer.save("tokenizer.json")
    np.save("web.npy", ids := np.array(tokenizer.encode(TEXT).ids, np.uint16))
    options = "--layers 2 --width 16 --heads 2 --sequence 16 --dropout 0.1 --lr 0.02 --schedule-steps 30 --folder run"
    assert here("--model", "gpt", "--data", "web.npy", "--tokenizer", "tokenizer.json", *options.split())[0] == 0
    assert here("checkpoint", "export", "run", "--layout", "transformers", "-o", "mine")[0] == 0

    write = transformers.pipeline("text-generation", model="mine")
    held = torch.from_numpy(ids[-(len(ids) // 10) :].astype(np.int64)).unfold(0, 17, 16)
    loss = torch.nn.functional.cross_entropy(write.model(held[:, :-1]).logits.transpose(1, 2), held[:, 1:])
    assert json.loads(Path("run/summary.json").read_text())["test_perplexity"] == pytest.approx(loss.exp().item(), 1e-4)
    theirs = write("The class", max_new_tokens=8, do_sample=False, return_full_text=False)[0]["generated_text"]
    assert [theirs] == mpitrain.generate("run", ["The class"], max_new_tokens=8, temperature=0)
    assert write.tokenizer.eos_token_id == write.model.config.eos_token_id == 0


@pytest.mark.gate
def test_50_steps_have_the_losses_of_the_same_training_in_pytorch(tmp_path):
    samples, model = mpitrain.data.load("topics", sequence=16), models.gpt(Size(2, 16, 2, 16))
    settings = {"lr": 6e-3, "betas": (0.9, 0.95), "weight_decay": 0.1}
    schedule = {"schedule": "cosine", "min_lr": 6e-4, "warmup_steps": 5, "schedule_steps": 50}
    options = settings | schedule | {"decays": "weights", "clip": 1.0, "global_batch": 8}
    with mpitrain.Trainer(mpitrain.init("solo"), model, models.NEXT_BYTE, samples, "adamw", **options) as trainer:
        models.save_pretrained(model, tmp_path, dict(trainer.weights()))
        batches = [trainer.batches.take(step, 0) for step in range(50)]
        ours = [trainer.step().loss for _ in range(50)]

    twin, theirs = transformers.GPT2LMHeadModel.from_pretrained(tmp_path).train(), []
    groups = [[one for one in twin.parameters() if (one.ndim > 1) == decays] for decays in (True, False)]
    optimiser = torch.optim.AdamW([{"params": groups[0]}, {"params": groups[1], "weight_decay": 0}], **settings)
    for step, batch in enumerate(batches):
        cosine = 6e-4 + (6e-3 - 6e-4) * (1 + math.cos(math.pi * (step - 5) / 45)) / 2
        for group in optimiser.param_groups:
            group["lr"] = 6e-3 * (step + 1) / 5 if step < 5 else cosine
        logits = twin(torch.tensor(batch.inputs)).logits.transpose(1, 2)
        loss = torch.nn.functional.cross_entropy(logits, torch.tensor(batch.targets))
        optimiser.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(twin.parameters(), 1.0)
        optimiser.step()
        theirs.append(loss.item())
    assert ours == pytest.approx(theirs, abs=1e-4) and ours[-1] < ours[0] - 1
