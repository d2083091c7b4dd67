"""Many prompts: each answer is that of the prompt alone, in any batch and on any ranks."""

import io
import json
from itertools import islice, takewhile
from pathlib import Path

import numpy as np
import pytest
from commands_on_ranks import on_ranks
from published import TINY, TINY_DECODERS, WORDS, write_data, write_model

import mpitrain
from mpitrain import virtual
from mpitrain.cli import main
from mpitrain.errors import UsageError
from mpitrain.inference.panel_weights import with_panels
from mpitrain.models import decoding as generation
from mpitrain.models import pretrained

thorough = pytest.mark.thorough
PROMPTS = [" ".join(np.random.default_rng(at).choice(WORDS, 1 + at % 7)) for at in range(11)]
DECODERS = [name for name, (kind, _) in (TINY | TINY_DECODERS).items() if kind.endswith(("CausalLM", "LMHeadModel"))]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The folder of a Llama in bfloat16 that has learnt some chats with LoRA."""
    write_data(folder := tmp_path_factory.mktemp("chats"))
    model = write_model(folder / "tiny", "llama", "bfloat16")
    with pytest.raises(SystemExit) as ending:
        main(f"--model {model} --data {folder}/chats.jsonl --lora 2 --lr 0.02 --steps 9 --folder {folder}/run".split())
    assert ending.value.code == 0
    return folder / "run"


def answers(text):
    return [json.loads(line)["answer"] for line in text.splitlines()]


@thorough(except_for=["gpt2", "llama, untied"])
@pytest.mark.parametrize("name", DECODERS)
def test_batches_with_caches_and_panels_take_the_tokens_of_a_whole_forward(name, tmp_path, monkeypatch):
    monkeypatch.setattr(generation, "TEXTS_AT_ONCE", 3)
    model, random = pretrained(write_model(tmp_path / "tiny", name), lora=2), np.random.default_rng(0)
    weights = {key: random.normal(0, 0.3, shape).astype(np.float32) for key, shape in model.shapes().items()}
    mpitrain.nn.load_weights(model, weights)
    prompts = [random.integers(50, size=length).tolist() for length in (1, 5, 2, 3, 5, 1, 4)]
    sampler = generation.Sampler(with_panels(model, weights.get), 0, None, 0)
    found = {at: ids for ended in sampler.answers(enumerate(prompts), 6, range(8)) for at, ids in ended.items()}
    for number, ids in enumerate(prompts):
        expected = list(ids)
        for _ in range(6):
            expected.append(int(model.predict(np.array([expected]))[0, -1].argmax()))
        assert found[number] == list(takewhile(lambda token: token >= 8, expected[len(ids) :]))


def test_a_text_that_outgrows_the_positions_forgets_as_it_does_alone(tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "gpt2"))
    prompts = [[3], list(range(20)), [7, 8, 9]]
    steps = generation.Sampler(model, 0, None, 0).answers(enumerate(prompts), 30, ())
    alone = [list(islice(generation.generate(model, ids, temperature=0), 30)) for ids in prompts]
    assert {at: ids for ended in steps for at, ids in ended.items()} == dict(enumerate(alone))


@pytest.mark.thorough
def test_greedy_answers_are_those_of_single_prompts(run, here):
    Path("prompts.txt").write_text("\n".join(PROMPTS) + "\n\n")
    options = ("generate", run, "--temperature", 0, "--tokens", 9)
    code, out, err = here(*options, "--prompts", "prompts.txt")
    assert (code, [json.loads(line)["prompt"] for line in out.splitlines()]) == (0, PROMPTS), err
    assert answers(out)[:3] == [here(*options, "--prompt", text)[1].removesuffix("\n") for text in PROMPTS[:3]]
    assert answers(here(*options, "--prompt", PROMPTS[0], "--prompt", PROMPTS[1])[1]) == answers(out)[:2]
    assert mpitrain.generate(run, PROMPTS, temperature=0, max_new_tokens=9) == answers(out)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [2, 5, pytest.param(3, marks=thorough), pytest.param(13, marks=thorough)])
def test_drawn_answers_do_not_depend_on_the_ranks_or_the_batch(run, here, ranks, monkeypatch):
    Path("prompts.txt").write_text("\n".join([*PROMPTS, PROMPTS[0]]))
    expected = mpitrain.generate(run, [*PROMPTS, PROMPTS[0]], temperature=2, max_new_tokens=9, seed=3)
    assert expected[0] != expected[-1]
    monkeypatch.setattr(generation, "TEXTS_AT_ONCE", 2)
    monkeypatch.setattr("mpitrain.inference.generation.TURN_SECONDS", 0)
    line = f"generate {run} --prompts prompts.txt -o out.jsonl --temperature 2 --tokens 9 --seed 3"
    assert on_ranks(ranks, line) == [0] * ranks
    assert answers(Path("out.jsonl").read_text()) == expected


@thorough
def test_programs_on_ranks_and_on_a_device(run):
    expected = mpitrain.generate(run, PROMPTS, max_new_tokens=4)
    found = virtual.run(lambda world: mpitrain.generate(run, PROMPTS, max_new_tokens=4, world=world), 3).results
    assert list(found) == [expected] * 3
    assert mpitrain.generate(run, PROMPTS, max_new_tokens=4, device="emulated") == expected
    with pytest.raises(UsageError, match="the ranks have different prompts"):
        virtual.run(lambda world: mpitrain.generate(run, PROMPTS[world.rank :], world=world), 2)


def test_all_forms_of_a_prompt_get_one_answer_and_keep_their_keys(run, here):
    user = {"role": "user", "content": "how is\n\nthe tea"}
    records = [
        {"id": 1, "prompt": user["content"], "answer": "gold \x9b\u2028"},
        {"instruction": "how is", "input": "the tea"},
        {"messages": [user]},
        {"conversations": [{"from": "human", "value": user["content"]}, {"from": "gpt", "value": "cold"}]},
        {"text": user["content"]},
        [user],
        user["content"],
    ]
    Path("prompts.jsonl").write_text("".join(json.dumps(one) + "\r\n" for one in records), "utf-8-sig")
    code, out, err = here("generate", run, "--prompts", "prompts.jsonl", "--temperature", 0, "--tokens", 9)
    (answer,) = set(answers(out))
    assert (code, len(answers(out))) == (0, 7) and "with an answer at the end, which the model does not see" in err
    first = {"id": 1, "prompt": user["content"], "answer_": "gold \x9b\u2028", "answer": answer}
    assert json.loads(out.splitlines()[0]) == first


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("p.txt", "\n \n", "p.txt: no prompts, expected a text file with a prompt in each line"),
        ("p.jsonl", "", "p.jsonl: no prompts"),
        ("p.csv", "prompt\nhi\n", "p.csv: a table or a binary file"),
        ("p.jsonl", '{"prompt": "hi"}\n{"prompt": \n', "p.jsonl: line 2 is no JSON"),
        ("p.txt", '{"prompt": "hi"}\n\n{"id": 3}', 'p.txt: line 3: found {"id": 3}, expected a text, {"prompt": "Hi"}'),
        ("p.jsonl", '{"messages": [{"role": "cook", "content": "hi"}]}', "line 1: message 1 of messages has the role"),
    ],
)
def test_a_bad_file_is_refused_before_anything_is_generated(run, here, name, content, told):
    Path(name).write_text(content)
    code, out, err = here("generate", run, "--prompts", name, "-o", "out.jsonl")
    assert (code, out, err.count("\n")) == (2, "", 1) and told in err and not Path("out.jsonl").exists()


def test_the_prompts_are_never_overwritten(run, here):
    Path("p.jsonl").write_text('"hi"')
    assert "which would be lost" in here("generate", run, "--prompts", "p.jsonl", "-o", "p.jsonl")[2]
    assert "expected a name for JSON Lines" in here("generate", run, "--prompts", "p.jsonl", "-o", "p.nc")[2]
    with pytest.raises(UsageError, match=r"expected a list of them: write \[prompt\]"):
        mpitrain.generate(run, "hi")


def test_a_screen_that_takes_only_ascii_gets_the_same_json(run, monkeypatch):
    monkeypatch.setattr("sys.stdout", screen := io.TextIOWrapper(io.BytesIO(), "ascii"))
    with pytest.raises(SystemExit):
        main(["generate", str(run), "--prompt", "café 🙂", "--prompt", "hi", "--tokens", "1"])
    assert [json.loads(line)["prompt"] for line in screen.buffer.getvalue().splitlines()] == ["café 🙂", "hi"]


@pytest.mark.parametrize("options", [{"max_new_tokens": 2.5}, {"seed": -1}, {"top": 0}, {"temperature": np.nan}])
def test_numbers_out_of_range(run, options):
    with pytest.raises(UsageError, match=rf"{next(iter(options))}=\S+: expected [01] or more"):
        mpitrain.generate(run, ["hi"], **options)


def test_ranks_that_cannot_each_hold_the_weights_are_refused(run, monkeypatch):
    monkeypatch.setattr("mpitrain.inference.generation.CONSTANT_FROM", 0)
    monkeypatch.setattr("mpitrain.training.checks.capacity.free_for_each_rank", lambda world: (100, "that are free"))
    with pytest.raises(UsageError, match="too little memory: each rank needs"):
        mpitrain.generate(run, ["hi"])
