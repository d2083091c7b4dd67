"""What a pretrained model says of itself holds: its frozen weights, its table of tokens, its settings for vectors."""

import json

import numpy as np
import pytest
from published import VOCABULARY, OneBatch, add_tokens, write_model
from safetensors.numpy import load_file
from task_data import write_task_data, write_task_model

from mpitrain import Learner, StepTrainer, Trainer, nn
from mpitrain.data import Batch, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NEXT_TOKEN, pretrained, save_pretrained
from mpitrain.optim import AdamW

IDS = np.arange(24).reshape(4, 6)


class Around(nn.Module):
    def __init__(self, inner):
        self.inner, self.last = inner, nn.Linear(VOCABULARY, VOCABULARY)

    def __call__(self, ids):
        return self.last(self.inner(ids))


@pytest.fixture
def tiny(tmp_path):
    """A model whose tokenizer has one token more than its table."""
    add_tokens(folder := write_model(tmp_path / "tiny", "llama"), "[IMAGE]")
    return folder


def learning(trainer):
    """Return the parameters that two steps change."""
    before = dict(trainer.weights())
    trainer.step(), trainer.step()
    return {name for name, array in trainer.weights() if not np.array_equal(array, before[name])}


def trainer_of(model, ids=IDS):
    return Trainer(SoloWorld(), model, NEXT_TOKEN, OneBatch(Batch(ids, ids)), AdamW, lr=0.1, global_batch=4, epochs=2)


@pytest.mark.thorough
@pytest.mark.parametrize("around", [Around, lambda inner: nn.Sequential(inner=inner, last=nn.Linear(53, 53))])
def test_lora_freezes_the_same_weights_inside_another_network(tiny, around):
    alone = learning(trainer_of(pretrained(tiny, lora=2)))
    assert alone and all("lora" in name for name in alone)
    expected = {"last.weight", "last.bias", *(f"inner.{name}" for name in alone)}
    assert learning(trainer_of(around(pretrained(tiny, lora=2)))) == expected

    net = Learner(around(pretrained(tiny, lora=2)), AdamW, lr=0.1)

    def step(batch):
        net.learn(lambda ids: (net(ids) ** 2).mean(axis=(1, 2)), batch.inputs)

    own = StepTrainer(SoloWorld(), {"net": net}, step, OneBatch(Batch(IDS, IDS)), global_batch=4, epochs=2)
    assert learning(own) == {f"net.{name}" for name in expected}


@pytest.mark.parametrize("grows", [False, True])
def test_the_table_grows_only_for_an_id_that_a_sample_has(tiny, grows):
    model = pretrained(tiny, lora=2)
    changed = learning(trainer_of(model, np.where(IDS == 7, VOCABULARY, IDS) if grows else IDS))
    assert (model.shapes()["embed.weight"][0], "embed.weight" in changed) == (VOCABULARY + grows, grows)


def test_it_also_grows_for_layers_that_are_built_for_all_tokens_and_on_request(tiny):
    model = nn.Sequential(inner=pretrained(tiny), last=nn.Linear(VOCABULARY + 1, VOCABULARY))
    assert np.isfinite(trainer_of(model).step().loss)
    asked = pretrained(tiny, tokenizer=tiny)
    assert asked.shapes()["embed.weight"][0] == VOCABULARY + 1
    assert pretrained(tiny).predict([[1, VOCABULARY]]).tolist() == asked.predict([[1, VOCABULARY]]).tolist()


@pytest.mark.parametrize("grows", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_so_it_does_on_the_command_line(tiny, here, tmp_path, grows):
    (tmp_path / "a.txt").write_text("the tea is good . " * 20 + "[IMAGE] " * grows + "thank you " * 20)
    code, out, err = here(*f"--model {tiny} --data a.txt --sequence 8 --lora 2 --steps 1 --folder run".split())
    assert code == 0 and ("the table of tokens grows from 53 to 54 rows" in out + err) == grows
    assert here("checkpoint", "export", "run", "--layout", "peft", "-o", "out")[0] == 0
    assert any("embed_tokens" in name for name in load_file(tmp_path / "out/adapter_model.safetensors")) == grows


def test_each_setting_of_sentence_transformers_is_obeyed_or_named_and_exported(tmp_path):
    write_task_data(tmp_path)
    folder = write_task_model(tmp_path / "tiny", "bert", "embeddings")
    changed = {
        "sentence_bert_config.json": {"max_seq_length": 5},
        "1_Pooling/config.json": {"include_prompt": False},
        "config_sentence_transformers.json": {"prompts": {"query": "query: "}, "similarity_fn_name": "dot"},
    }
    for name, settings in changed.items():
        old = json.loads(path.read_text()) if (path := folder / name).exists() else {}
        path.write_text(json.dumps(old | settings))
    model = pretrained(folder, task="embeddings")
    assert "only exported, not used: include_prompt, prompts, similarity_fn_name;" in " ".join(model.notes)
    samples = load(tmp_path / "pairs.csv", preprocessing=model.preprocessing)
    assert samples.shape == (5,)
    save_pretrained(model, tmp_path / "out", schema=samples.schema)
    for name, settings in changed.items():
        assert json.loads((tmp_path / "out" / name).read_text()).items() >= settings.items()
