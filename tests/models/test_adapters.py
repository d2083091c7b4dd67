"""LoRA without PEFT: an adapter for each projection, on meshes; what is refused; and the runs of earlier releases."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from published import TINY, OneBatch, batch_for, trained, write_data, write_model
from published_decoders import TINY_DECODERS
from refusals import refused
from safetensors.numpy import load_file

import mpitrain
from mpitrain import UsageError, nn, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, pretrained, save_pretrained
from mpitrain.nn.layers.lora import Adapter, share_adapters
from mpitrain.optim import SGD
from mpitrain.parallel import ShardedOptimiser
from mpitrain.testing import check_gradients
from mpitrain.training.store.checkpoint import open_weights

MODELS = TINY | TINY_DECODERS
RELEASED = Path(__file__).parents[1] / "released"
BATCH = batch_for("LlamaForCausalLM")


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("models") / "tiny", "llama")


@pytest.fixture
def adapter(llama, tmp_path):
    save_pretrained(pretrained(llama, lora=2, lora_modules="v_proj"), tmp_path / "adapter", layout="peft")
    return tmp_path / "adapter"


def change(folder, **settings):
    file = folder / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


@pytest.mark.parametrize("adapted", [(0, 1, 2), (0, 2), (1,)], ids=str)
def test_the_gradients_of_an_adapter_for_each_projection(adapted):
    layer = nn.Linear(5, 15, activation="gelu")
    layer.adapter = Adapter(2, 1.5, (3, 1, 1), adapted)
    check_gradients(layer, np.random.default_rng(0).standard_normal((3, 5, 5)))


def test_only_the_chosen_modules_change_each_by_the_rank(llama, tmp_path):
    building = {"lora": 2, "lora_modules": ["q_proj,v_proj", "1.mlp.up_proj"]}
    weights = trained(SoloWorld(), llama, BATCH, lr=0.01, steps=2, building=building)[1]
    assert sum(one.size for name, one in weights.items() if "lora" in name) == 2 * (2 * (48 + 36) + 55)
    save_pretrained(pretrained(llama, **building), tmp_path, weights)
    before, after = (load_file(folder / "model.safetensors") for folder in (llama, tmp_path))
    for name in before:
        chosen = name.endswith(("q_proj.weight", "v_proj.weight", "1.mlp.up_proj.weight"))
        assert np.linalg.matrix_rank(after[name] - before[name], tol=1e-5) == 2 * chosen, name
    both = [after[name] - before[name] for name in before if name.endswith(("q_proj.weight", "v_proj.weight"))]
    assert np.linalg.matrix_rank(np.vstack(both[:2]), tol=1e-5) == 4  # they share no A


@pytest.mark.parametrize(
    ("modules", "ranks", "options"),
    [
        (["q_proj", "v_proj", "up_proj"], 2, {"mesh": "tensor=2"}),
        pytest.param(["k_proj", "gate_proj", "o_proj"], 3, {"mesh": "tensor=3"}, marks=pytest.mark.thorough),
        pytest.param(
            ["1.self_attn.v_proj"],
            4,
            {"mesh": "data=2,pipeline=2", "strategy": ShardedOptimiser},
            marks=pytest.mark.thorough,
        ),
    ],
    ids=str,
)
def test_some_modules_on_a_mesh_equal_one_rank(llama, modules, ranks, options):
    def run(world, **options):
        building = {"lora": 2, "lora_alpha": 3, "lora_modules": modules}
        return trained(world, llama, BATCH, lr=0.01, steps=3, building=building, precision="fp64", **options)

    losses, weights, _ = run(SoloWorld())
    found, theirs, _ = virtual.run(lambda world: run(world, **options), ranks).results[0]
    np.testing.assert_allclose(found, losses, rtol=1e-9)
    for name, array in weights.items():
        np.testing.assert_allclose(theirs[name], array, atol=1e-8, err_msg=name)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("name", [name for name in MODELS if "resnet" not in name])
def test_the_adapters_of_every_family_on_tensor_ranks_equal_one_rank(name, tmp_path):
    def run(world, **options):
        return trained(world, folder, batch, lr=0.01, steps=3, building={"lora": 2}, precision="fp64", **options)[0]

    folder, batch = write_model(tmp_path / "tiny", name), batch_for(MODELS[name][0])
    found = virtual.run(lambda world: run(world, mesh="tensor=2"), 2).results[0]
    np.testing.assert_allclose(found, run(SoloWorld()), rtol=1e-9)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "mesh"), [("qwen3_moe, partly dense", "expert=2"), ("qwen3", "sequence=2")])
def test_so_do_they_on_expert_and_sequence_ranks(name, mesh, tmp_path):
    def run(world, **options):
        return trained(world, folder, BATCH, lr=0.01, steps=3, building={"lora": 2}, precision="fp64", **options)[0]

    folder = write_model(tmp_path / "tiny", name)
    found = virtual.run(lambda world: run(world, mesh=mesh), 2).results[0]
    np.testing.assert_allclose(found, run(SoloWorld()), rtol=1e-9)


@pytest.mark.parametrize(
    ("keywords", "told"),
    [
        ({"lora_alpha": 4}, "lora_alpha: expected lora=, a rank, with it"),
        ({"lora": 2, "lora_alpha": 0}, "--lora-alpha 0: expected a finite number above 0"),
        ({"lora": 2, "lora_modules": []}, "--lora-modules '': no such module"),
        (
            {"lora": 2, "lora_modules": ["q_proj", "lm_head"]},
            "--lora-modules lm_head: no such module can have an adapter here, expected all-linear, or some of q_proj, "
            "k_proj, v_proj, o_proj, gate_proj, up_proj, down_proj",
        ),
    ],
    ids=str,
)
def test_a_wrong_choice_is_refused(llama, keywords, told):
    assert told in refused(pretrained, llama, **keywords)


def test_an_adapter_goes_on_only_as_it_is(adapter):
    assert "--lora 4: expected 2, to go on training the adapter of" in refused(pretrained, adapter, lora=4)
    assert "--lora-alpha 3: expected none, or 4 as in" in refused(pretrained, adapter, lora=2, lora_alpha=3)
    assert "--lora-modules: expected none, or the" in refused(pretrained, adapter, lora=2, lora_modules="q_proj")
    change(adapter, lora_dropout=0.05)
    notes = pretrained(adapter, lora=2, lora_alpha=4, lora_modules=["v_proj"]).notes
    assert "training leaves out: the adapter's lora_dropout" in notes


def test_an_adapter_without_its_base_model_is_refused(adapter):
    for base, told in (
        (None, "adapter_config.json: no base_model_name_or_path, expected the name or the folder"),
        ("./gone", "an adapter, whose base_model_name_or_path in adapter_config.json is ./gone: no such folder"),
        (str(adapter), "an adapter, too, expected a whole model"),
    ):
        change(adapter, base_model_name_or_path=base)
        assert told in refused(pretrained, adapter)


def test_an_export_replaces_neither_the_base_of_its_adapter_nor_a_checkpoint(llama, adapter, tmp_path):
    save_pretrained(pretrained(llama), base := tmp_path / "base")
    change(adapter, base_model_name_or_path=str(base))
    assert "which would be lost" in refused(save_pretrained, pretrained(adapter), base)
    (tmp_path / "metrics.jsonl").write_text('{"kind": "step"}')
    assert "its run will delete" in refused(save_pretrained, pretrained(adapter), tmp_path / "checkpoints/99")


def test_the_export_of_an_adapter_loses_nothing(llama, adapter, tmp_path):
    model = pretrained(llama, lora=2)
    assert "no adapters, expected a training with --lora" in refused(
        save_pretrained, pretrained(llama), tmp_path / "new", layout="peft"
    )
    assert "it has model.safetensors, which the adapter would change" in refused(
        save_pretrained, model, llama, layout="peft"
    )
    assert "which would be lost" in refused(save_pretrained, pretrained(adapter, lora=2), adapter, layout="peft")
    save_pretrained(model, adapter, layout="peft")  # over an earlier export
    weights = trained(SoloWorld(), llama, BATCH, steps=1, building={"lora": 2}, freeze=["!block1.mlp"])[1]
    told = refused(save_pretrained, model, tmp_path / "new", weights, layout="peft")
    assert "model.layers.1.mlp.gate_proj has an adapter and other trained weights" in told


def test_an_adapter_reads_texts_as_its_base_model_does(tmp_path):
    base = write_model(tmp_path / "tiny", "bert")  # its tokenizer names no class, so config.json decides
    save_pretrained(pretrained(base, lora=2), tmp_path / "adapter", layout="peft")
    assert pretrained(tmp_path / "adapter").preprocessing == pretrained(base).preprocessing


def test_a_new_run_starts_from_shared_adapters_with_their_outputs():
    run, base = RELEASED / "a2523c3/runs/fit_chats", RELEASED / "inputs/tiny-llama"
    expected = mpitrain.load(run, pretrained(base, lora=2)).predict(BATCH.inputs, BATCH.mask)
    _, weights, outputs = trained(SoloWorld(), base, BATCH, lr=1e-12, steps=1, building={"lora": 2}, initial=run)
    assert weights["block0.attention.body.attend.qkv.lora_a"].shape == (24, 6)
    np.testing.assert_allclose(outputs, expected, atol=1e-5)


@pytest.mark.thorough
def test_a_step_trainer_goes_on_with_the_shared_adapters_of_its_run(llama, tmp_path):
    def fitted(folder, epochs, shared):
        model = pretrained(llama, lora=2)
        if shared:
            assert share_adapters(model, {name: np.empty((1, 2)) for name in model.shapes()})
        learner = mpitrain.Learner(model, SGD, lr=0.1)

        def step(batch):
            return {"loss": learner.learn(lambda: (learner(batch.inputs) ** 2).mean(axis=(1, 2)))}

        options = {"global_batch": 6, "epochs": epochs}
        trainer = mpitrain.StepTrainer(SoloWorld(), {"writer": learner}, step, OneBatch(BATCH), **options)
        mpitrain.fit(trainer, tmp_path / folder, progress="none")
        return dict(trainer.weights())

    fitted("run", 2, shared=True)
    np.testing.assert_equal(fitted("run", 4, shared=False), fitted("whole", 4, shared=True))


@pytest.mark.thorough(except_for=["vit"])
@pytest.mark.parametrize("name", ["vit", "wav2vec2", "bert"])
def test_an_adapter_takes_its_inputs_as_its_base_model_does(tmp_path, name):
    """Its folder has no config.json, which says what the files of the processor leave open."""
    base = write_model(tmp_path / "tiny", name)
    if name == "vit":
        (base / "preprocessor_config.json").write_text(json.dumps({"size": TINY[name][1]["image_size"]}))
    model = pretrained(base, lora=2)
    with mpitrain.Trainer(SoloWorld(), model, CLASSES, OneBatch(batch_for(TINY[name][0])), lr=1, global_batch=6) as one:
        save_pretrained(model, tmp_path / "adapter", dict(one.weights()), layout="peft")
    assert pretrained(tmp_path / "adapter").preprocessing == model.preprocessing


@pytest.mark.thorough
def test_the_best_adapters_open_after_the_frozen_weights_were_written_again(tmp_path, caplog):
    base, run = write_model(tmp_path / "tiny", "llama", "bfloat16"), tmp_path / "run"

    def fitted(world, epochs, **options):
        options |= {"lr": 1e-30, "global_batch": 6, "epochs": epochs}  # the first weights stay the best
        trainer = mpitrain.Trainer(world, pretrained(base, lora=2), CLASSES, OneBatch(BATCH), **options)
        mpitrain.fit(trainer, run, callbacks=[KeepBest(), Damaging()], progress="none", save_every=1)
        return dict(trainer.weights())

    class Damaging(Callback):
        def after_step(self, _, done):
            for file in sorted((run / "frozen").iterdir())[: done.step == 3]:
                file.write_bytes(file.read_bytes()[:-1] + b"x")

    expected = virtual.run(lambda world: fitted(world, 1, mesh="tensor=2"), 2).results[0]
    fitted(SoloWorld(), 4)
    assert "the frozen weights are written again" in caplog.text
    np.testing.assert_equal(
        {name: np.asarray(one) for name, one in open_weights(run / "best.safetensors").items()}, expected
    )


@pytest.mark.parametrize("learning", ["!*router*", "!*expert1*"])
def test_trained_experts_and_routers_are_no_part_of_an_adapter(tmp_path, learning):
    model = pretrained(write_model(tmp_path / "tiny", "mixtral"), lora=2)
    options = {"lr": 0.1, "global_batch": 6, "freeze": [learning]}
    with mpitrain.Trainer(SoloWorld(), model, CLASSES, OneBatch(BATCH), SGD, **options) as trainer:
        trainer.step()
        with pytest.raises(UsageError, match="has learnt, expected frozen experts and routers, since PEFT would not"):
            save_pretrained(model, tmp_path / "out", dict(trainer.weights()), layout="peft")


@pytest.mark.thorough
def test_a_run_that_began_without_dropout_of_attention_weights_goes_on_without(tmp_path):
    def fitted(folder, epochs, dropout):
        model = pretrained(RELEASED / "inputs/tiny-gpt2")
        for block in range(2):
            model.at(f"block{block}.attention.body.attend").dropout = dropout
        trainer = mpitrain.Trainer(SoloWorld(), model, CLASSES, OneBatch(BATCH), lr=0.1, global_batch=6, epochs=epochs)
        mpitrain.fit(trainer, tmp_path / folder, progress="none")
        return dict(trainer.weights())

    for folder, dropout in ("old", 0.0), ("new", 0.1):
        fitted(folder, 2, dropout)
        np.testing.assert_equal(fitted(folder, 4, 0.1), fitted(f"whole {folder}", 4, dropout))


def test_the_weights_of_a_run_work_wherever_the_published_model_is(tmp_path):
    """They have only the adapters, and a checksum of the rest."""
    base = write_model(tmp_path / "tiny", "llama", "bfloat16")

    def trainer(model, **options):
        return mpitrain.Trainer(SoloWorld(), model, CLASSES, OneBatch(BATCH), lr=0.1, global_batch=6, **options)

    mpitrain.fit(first := trainer(pretrained(base, lora=2)), tmp_path / "run", progress="none")
    copy = Path(shutil.copy(tmp_path / "run/weights.safetensors", tmp_path))
    assert {name.rpartition(".")[2] for name in load_file(copy)} == {"lora_a", "lora_b", "frozen_checksum"}
    for initial in copy, load_file(copy):
        np.testing.assert_equal(
            dict(trainer(pretrained(base, lora=2), initial=initial).weights()), dict(first.weights())
        )
    nn.load_weights(model := pretrained(base, lora=2), load_file(copy))
    np.testing.assert_allclose(model.predict(BATCH.inputs), first.predict(BATCH.inputs), atol=1e-5)
    other = write_model(tmp_path / "other", "llama")  # not rounded
    for model, found in (pretrained(other, lora=2), "other"), (pretrained(base, from_scratch=True), "no"):
        with pytest.raises(UsageError, match=f"has no frozen weights, and the model has {found} pretrained ones: exp"):
            trainer(model, initial=copy)
    (file,) = (tmp_path / "run/frozen").iterdir()
    file.write_bytes(file.read_bytes()[:-1] + b"x")
    with pytest.raises(UsageError, match=r"frozen/0-\w+.safetensors: damaged"):
        trainer(pretrained(base, lora=2), initial=tmp_path / "run/weights.safetensors")


@pytest.mark.thorough
def test_the_command_starts_from_a_copy_of_the_best_weights(here, tmp_path):
    write_data(tmp_path)
    common = "--model", write_model(tmp_path / "tiny", "llama", "bfloat16"), "--data", "chats.jsonl", "--lora", 2
    assert here(*common, "--epochs", 1, "--folder", "first")[0] == 0
    shutil.copy(tmp_path / "first/best.safetensors", tmp_path)
    for name, initial in ("inside", "first/best.safetensors"), ("outside", "best.safetensors"):
        assert here(*common, "--steps", 2, "--init-weights", initial, "--folder", name)[0] == 0
    (tmp_path / "best.safetensors").unlink()
    for name in "inside", "outside":
        assert here("--resume", name, "--steps", 3)[0] == 0
    np.testing.assert_equal(*(load_file(tmp_path / name / "weights.safetensors") for name in ("inside", "outside")))
