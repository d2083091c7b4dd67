"""The export in use: transformers' pipelines stop where `generate` stops, and give the scores of `predict`."""

import json
import wave
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import published_in_torch as theirs  # noqa: E402
from own_files import write_photos  # noqa: E402
from PIL import Image  # noqa: E402
from published import PREPROCESSORS, TINY, WORDS, write_data  # noqa: E402
from tokenizers import pre_tokenizers  # noqa: E402

import mpitrain  # noqa: E402
from mpitrain.engines.solo import SoloWorld  # noqa: E402
from mpitrain.models import NEXT_TOKEN, NUMBERS, pretrained, save_pretrained  # noqa: E402
from mpitrain.optim import AdamW  # noqa: E402

pytestmark = pytest.mark.torch
gate = pytest.mark.gate

END, TURN = "<|endoftext|>", ["<|im_start|>", "<|im_end|>"]
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
ANSWERS = {"ping": "pong", "tic": "tac toe"}
TEXTS = ["the tea was good", "the soup was bad thank you", "dear friend " * 20]
LEARNING = "--lr 0.01 --steps 60 --epochs 60 --dropout 0"


@pytest.fixture
def command(here, tmp_path):
    """Runs a command that must succeed, beside the tests' data; gives what it prints."""

    def run(line, *more):
        code, out, err = here(*line.split(), *more)
        assert code == 0, out + err
        return out

    write_data(tmp_path)
    pairs = [{"prompt": prompt, "completion": answer} for prompt, answer in ANSWERS.items()] * 10
    chats = [{"messages": [turn("user", one["prompt"]), turn("assistant", one["completion"])]} for one in pairs]
    for name, records in (("pairs", pairs), ("chats", chats)):
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    return run


def turn(role, content):
    return {"role": role, "content": content}


def save_bytes_tokenizer(folder, more=(), **settings):
    """Save a tokenizer with a token for each byte, then `END` as id 256, and then some `more` special ones."""
    tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), END]
    tokenizer = transformers.GPT2Tokenizer({token: number for number, token in enumerate(tokens)}, [])
    tokenizer.add_tokens(list(more), special_tokens=True)
    for name, value in settings.items():
        setattr(tokenizer, name, value)
    tokenizer.save_pretrained(folder)


def save_base_model(name, rows):
    """Save a model in base/ that stops at `END`, and has no chat template."""
    architecture, settings = TINY[name]
    settings = settings | {"vocab_size": rows, "bos_token_id": 256, "eos_token_id": 256, "pad_token_id": None}
    theirs.saved(Path("base"), architecture, settings | {"n_positions": 64} if "gpt2" in name else settings)
    save_bytes_tokenizer("base")


def answer_of(pipeline, prompt):
    """Return the tokens that a pipeline adds to a text or a chat, as text, with the one at which it stops."""
    options = {"do_sample": False, "max_new_tokens": 20, "return_full_text": False, "skip_special_tokens": False}
    return pipeline(prompt, **options)[0]["generated_text"]


@pytest.mark.parametrize(
    ("name", "rows", "options", "eos", "generation"),
    [
        pytest.param("llama", 257, "--data chats.jsonl", TURN[1], True, marks=gate),
        ("llama", 259, "--data pairs.jsonl", TURN[1], True),
        ("llama", 264, "--data chats.jsonl", END, True),  # only the template knows the end of a turn
        ("llama, untied", 257, "--data chats.jsonl --lora 4", TURN[1], False),
        ("gpt2", 257, "--data pairs.jsonl --lora 4 --virtual 2 --shard parameters", END, True),
    ],
)
def test_a_base_model_that_has_learnt_chats_stops_at_the_end_of_its_turn(command, name, rows, options, eos, generation):
    save_base_model(name, rows)
    save_bytes_tokenizer("chat", TURN, eos_token=eos, chat_template=CHATML)
    if not generation:
        Path("base/generation_config.json").unlink()
    command(f"--model base --tokenizer chat {options} {LEARNING} --folder run")
    command("checkpoint export run -o mine")
    pipeline = transformers.pipeline("text-generation", "mine")
    for prompt, answer in ANSWERS.items():
        assert command(f"generate run --temperature 0 --prompt {prompt}") == f"{answer}\n"
        assert answer_of(pipeline, [turn("user", prompt)]) == answer + TURN[1]


@pytest.mark.parametrize("name", [pytest.param("llama", marks=gate), "gpt2"])
def test_a_batch_of_greedy_answers_is_that_of_transformers(command, name):
    save_base_model(name, 257)
    command("--model base --data pairs.jsonl --lora 2 --lr 0.01 --steps 3 --folder run")
    command("checkpoint export run -o mine")
    model, tokenizer = (
        kind.from_pretrained("mine") for kind in (transformers.AutoModelForCausalLM, transformers.AutoTokenizer)
    )
    prompts = [" ".join(np.random.default_rng(at).choice(WORDS, 1 + at % 5)) for at in range(37)]
    for prompt, ours in zip(prompts, mpitrain.generate("run", prompts, temperature=0, max_new_tokens=6), strict=True):
        given = tokenizer(prompt, return_tensors="pt")
        drawn = model.generate(**given, do_sample=False, max_new_tokens=6)[0, given.input_ids.shape[1] :]
        assert ours == tokenizer.decode(drawn, skip_special_tokens=True), prompt


@pytest.mark.parametrize(
    ("name", "tokenizer"),
    [pytest.param("gpt2", "", marks=gate), ("llama", "--tokenizer other"), ("llama", "--tokenizer other.json")],
)
def test_a_model_that_has_learnt_pairs_without_a_template_stops_after_its_answer(command, name, tokenizer):
    save_base_model(name, 257)
    save_bytes_tokenizer("other", ["</s>"], eos_token="</s>")
    Path("other.json").write_bytes(Path("other/tokenizer.json").read_bytes())
    command(f"--model base {tokenizer} --data pairs.jsonl {LEARNING} --folder run")
    command("checkpoint export run -o mine")
    pipeline = transformers.pipeline("text-generation", "mine")
    for prompt, answer in ANSWERS.items():
        ours = command(f"generate run --temperature 0 --prompt {prompt}").removesuffix("\n")
        assert ours.strip() == answer
        assert answer_of(pipeline, prompt) == ours + ("</s>" if tokenizer.endswith("other") else END)


@pytest.mark.parametrize("has_folder", [False, True])
def test_a_programs_export_stops_at_the_end_of_its_turn(command, has_folder):
    save_base_model("llama", 257)
    save_bytes_tokenizer("chat", TURN, chat_template=CHATML)
    model = pretrained("base", tokenizer="chat")
    samples = mpitrain.data.load("chats.jsonl", preprocessing=model.preprocessing)
    with mpitrain.Trainer(
        SoloWorld(), model, NEXT_TOKEN, samples, AdamW, lr=0.01, global_batch=9, epochs=40
    ) as trainer:
        mpitrain.fit(trainer, "run", progress="none")
        weights = dict(trainer.weights())
    if has_folder:
        save_pretrained(mpitrain.load("run", pretrained("base", tokenizer="chat")), "mine")
    else:
        save_pretrained(model, "mine", weights)
    assert answer_of(transformers.pipeline("text-generation", "mine"), [turn("user", "ping")]) == "pong" + TURN[1]


def save_bert(name="bert", **settings):
    """Save a BERT in base/, with a tokenizer of the tests' words."""
    theirs.saved(Path("base"), TINY[name][0], TINY[name][1] | settings)
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]
    transformers.BertTokenizer({token: number for number, token in enumerate(tokens)}).save_pretrained("base")


def scores_of(pipeline, inputs, **options):
    """Return a pipeline's scores as (inputs, outputs), in the order of the model's outputs."""
    labels = pipeline.model.config.id2label
    found = [{one["label"]: one["score"] for one in pipeline(sample, **options)} for sample in inputs]
    return np.array([[scores[labels[number]] for number in range(len(labels))] for scores in found])


def predicted(command, inputs, classes):
    """Return what `predict` gives for the run: the probabilities of the classes, or else the numbers."""
    command(f"predict run {inputs} -o ours.npy")
    outputs = torch.from_numpy(np.load("ours.npy"))
    return (outputs.softmax(-1) if classes else outputs).numpy()


@pytest.mark.parametrize(
    ("target", "published"),
    [
        pytest.param("stars", {"problem_type": "multi_label_classification", "id2label": {0: "5", 1: "1"}}, marks=gate),
        pytest.param("price", {}, marks=gate),
        ("stars", {"problem_type": "regression", "num_labels": 1}),
        ("price --lora 2", {"problem_type": "single_label_classification"}),
    ],
    ids=str,
)
def test_text_classification_gives_our_classes_and_our_numbers(command, target, published):
    save_bert(**published | ({"num_labels": 2} if "id2label" in published else {}))
    command(f"--model base --data reviews.csv --inputs text --target {target} --lr 0.003 --steps 8 --folder run")
    command("checkpoint export run -o mine")
    Path("new.csv").write_text("\n".join(["text", *TEXTS]))
    ours = predicted(command, "new.csv", target == "stars")
    scores = scores_of(transformers.pipeline("text-classification", "mine"), TEXTS, top_k=None, truncation=True)
    np.testing.assert_allclose(scores, ours, rtol=1e-4)
    assert target == "stars" or ours.min() > 1000


@pytest.mark.parametrize("options", ["", "--sequence 9", "--tokenizer bare.json"])
def test_text_classification_of_pairs_gives_our_scores(command, options):
    save_bert()
    bare = json.loads(Path("base/tokenizer.json").read_text()) | {"post_processor": None}
    Path("bare.json").write_text(json.dumps(bare))
    rows = Path("reviews.csv").read_text().splitlines()
    firsts = ["first", *(f"how is the {row.partition(',')[0]}" for row in reversed(rows[1:]))]
    Path("two.csv").write_text("\n".join(f"{first},{row}" for first, row in zip(firsts, rows, strict=True)))
    command(f"--model base --data two.csv --inputs first,text --target stars {options} --steps 2 --folder run")
    command("checkpoint export run -o mine")
    Path("new.csv").write_text("\n".join(["first,text", *(f"how is the tea,{text}" for text in TEXTS)]))
    pairs = [{"text": "how is the tea", "text_pair": text} for text in TEXTS]
    scores = scores_of(transformers.pipeline("text-classification", "mine"), pairs, top_k=None, truncation=True)
    np.testing.assert_allclose(scores, predicted(command, "new.csv", True), rtol=1e-4)


def test_a_programs_export_gives_numbers_in_their_unit(command):
    save_bert()
    model = pretrained("base", classes=["price"])
    samples = mpitrain.data.load("reviews.csv", preprocessing=model.preprocessing, inputs="text", target="price")
    with mpitrain.Trainer(SoloWorld(), model, NUMBERS, samples, AdamW, lr=0.003, global_batch=9) as trainer:
        trainer.step()
        save_pretrained(model, "mine", dict(trainer.weights()))
        pipeline = transformers.pipeline("text-classification", "mine")
        ours = model.predict(np.array([pipeline.tokenizer(TEXTS[0]).input_ids])).item()
    assert pipeline(TEXTS[0]) == [{"label": "price", "score": pytest.approx(ours, rel=1e-4)}] and ours > 1000


@pytest.mark.parametrize(("kind", "count"), [("multi_label_classification", 3), ("regression", 1), (None, 1)])
def test_an_untrained_export_gives_the_scores_of_the_original(command, kind, count):
    save_bert(problem_type=kind, num_labels=count)
    save_pretrained(pretrained("base"), "mine")
    pipelines = [transformers.pipeline("text-classification", folder) for folder in ("mine", "base")]
    np.testing.assert_allclose(*(scores_of(one, TEXTS[:2], top_k=None) for one in pipelines), rtol=1e-5)


def test_fill_mask_gives_our_scores(command):
    save_bert("bert, masked words")
    command("--model base --data letters.txt --lr 0.003 --steps 4 --folder run")
    command("checkpoint export run -o mine")
    pipeline = transformers.pipeline("fill-mask", "mine")
    logits = mpitrain.load("run").predict(np.array([pipeline.tokenizer("the [MASK] was good").input_ids]))
    ours = torch.from_numpy(logits[0, 2]).softmax(-1)
    for one in pipeline("the [MASK] was good"):
        assert one["score"] == pytest.approx(ours[one["token"]].item(), rel=1e-4)


def test_image_classification_gives_our_scores(command, tmp_path):
    write_photos(tmp_path / "photos")
    theirs.saved(Path("base"), *TINY["resnet"])
    Path("base/preprocessor_config.json").write_text(json.dumps(PREPROCESSORS["resnet"]))
    command("--model base --data photos --steps 2 --folder run")
    command("checkpoint export run -o mine")
    files = [line.partition("\t")[0] for line in command("predict run photos").splitlines()]
    processor = transformers.ConvNextImageProcessorPil.from_pretrained("mine")
    pipeline = transformers.pipeline("image-classification", "mine", image_processor=processor)
    scores = scores_of(pipeline, [Image.open(Path("photos", file)).convert("RGB") for file in files])
    np.testing.assert_allclose(scores, predicted(command, "photos", True), atol=1e-5)


def test_audio_classification_gives_our_scores(command):
    def sound(file):
        with wave.open(f"sounds/{file}") as opened:
            return np.frombuffer(opened.readframes(1000), "<i2").astype(np.float32) / 32768

    theirs.saved(Path("base"), *TINY["wav2vec2, large"])
    transformers.Wav2Vec2FeatureExtractor(**PREPROCESSORS["wav2vec2"]).save_pretrained("base")
    command("--model base --data sounds --steps 2 --folder run")
    command("checkpoint export run -o mine")
    files = [line.partition("\t")[0] for line in command("predict run sounds").splitlines()]
    scores = scores_of(transformers.pipeline("audio-classification", "mine"), map(sound, files))
    np.testing.assert_allclose(scores, predicted(command, "sounds", True), atol=1e-4)
