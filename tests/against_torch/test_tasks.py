"""Ten steps of each task give the losses of the usual library, which reads the same file, and loads the export."""

import json
import wave

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import published_in_torch as theirs  # noqa: E402
from published import write_model  # noqa: E402
from task_data import LETTERS, TAGS, sentences, write_task_data, write_task_model  # noqa: E402

import mpitrain  # noqa: E402
from mpitrain.data import load  # noqa: E402
from mpitrain.engines.solo import SoloWorld  # noqa: E402
from mpitrain.models import embedding, pretrained, save_pretrained, transcribed  # noqa: E402
from mpitrain.models.objectives import tagging  # noqa: E402
from mpitrain.ops.ctc import ctc  # noqa: E402
from mpitrain.optim import AdamW  # noqa: E402

pytestmark = pytest.mark.torch
gate = pytest.mark.gate
LR = 1e-3


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_task_data(tmp_path)
    return tmp_path


def with_plain_tokenizer(tiny, **more):
    """Let transformers use the tiny tokenizer as it is, not through the class of the family. Return the folder."""
    settings = json.loads((file := tiny / "tokenizer_config.json").read_text())
    file.write_text(json.dumps(settings | {"tokenizer_class": "TokenizersBackend"} | more))
    return tiny


def ten_steps(model, path, task=None):
    """Train on all samples of a file. Return the losses, the samples and their outputs; write the export to out/."""
    samples = load(path, preprocessing=model.preprocessing)
    samples = load(path, schema=samples.schema)
    options = {"lr": LR, "global_batch": samples.count, "epochs": 10}
    with mpitrain.Trainer(SoloWorld(), model, task or model.task, samples, AdamW, **options) as trainer:
        losses, batch = [trainer.step().loss for _ in range(10)], samples.test_batch(slice(None))
        for layout in ("transformers", "peft")[: 1 + any("lora" in name for name in model.shapes())]:
            save_pretrained(model, {"peft": "adapter"}.get(layout, "out"), dict(trainer.weights()), layout=layout)
        return losses, batch, trainer.predict(batch.inputs, batch.mask)


def their_steps(model, loss):
    optimiser, found = torch.optim.AdamW(model.train().parameters(), LR, weight_decay=0.01), []
    for _ in range(10):
        optimiser.zero_grad()
        (value := loss()).backward()
        optimiser.step()
        found.append(value.item())
    return found


@pytest.mark.parametrize("name", [pytest.param("bert", marks=gate), "distilbert", "roberta", "modernbert"])
def test_tags(folder, name):
    tiny = with_plain_tokenizer(write_task_model(folder / "tiny", name, "tags", TAGS))
    losses, batch, logits = ten_steps(pretrained(tiny, task="tags", dropout=0), "tags.conll")
    architecture = json.loads((tiny / "config.json").read_text())["architectures"][0]
    model, (words, tags) = theirs.loaded(tiny, architecture), zip(*sentences(), strict=True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    inputs = tokenizer(list(words), is_split_into_words=True, padding=True, return_tensors="pt")
    labels = torch.full_like(inputs["input_ids"], -100)
    for row, own in enumerate(tags):
        for word, tag in enumerate(own):
            labels[row, inputs.word_ids(row).index(word)] = TAGS.index(tag)
    np.testing.assert_allclose(losses, their_steps(model, lambda: model(**inputs, labels=labels).loss), rtol=1e-3)
    theirs.assert_same_outputs(logits, theirs.outputs(theirs.loaded(folder / "out", architecture), batch), batch)
    found = transformers.pipeline("token-classification", "out", ignore_labels=[])(" ".join(words[0]))
    assert [one["entity"] for one in found] == [TAGS[best] for best in logits[0, 1 : 1 + len(found)].argmax(axis=1)]


def columns_of_pairs(folder):
    return list(zip(*(line.split(",") for line in (folder / "pairs.csv").read_text().splitlines()[1:]), strict=True))


@pytest.mark.parametrize(("name", "mode"), [("bert", "mean"), ("distilbert", "cls"), ("modernbert", "mean")])
def test_embeddings(folder, name, mode):
    library = pytest.importorskip("sentence_transformers")
    from sentence_transformers.sentence_transformer import losses, modules

    body = modules.Transformer(str(with_plain_tokenizer(write_model(folder / "base", name), chat_template=None)))
    model = library.SentenceTransformer(modules=[body, modules.Pooling(24, pooling_mode=mode)], device="cpu")
    model.save("tiny", create_model_card=False)
    ours, _, vectors = ten_steps(pretrained("tiny", task="embeddings", dropout=0), "pairs.csv", embedding(texts=3))
    columns, loss = columns_of_pairs(folder), losses.MultipleNegativesRankingLoss(model)

    def one_loss():
        model.eval()  # no dropout
        return loss([model.preprocess(list(texts)) for texts in columns], None)

    np.testing.assert_allclose(ours, their_steps(model, one_loss), rtol=1e-3)
    exported = library.SentenceTransformer("out", device="cpu")
    np.testing.assert_allclose(vectors[1::3], exported.encode(list(columns[1])), atol=1e-4)


@pytest.mark.parametrize("name", [pytest.param("llama", marks=gate), "gpt2", "gemma2"])
def test_preferences(folder, name):
    tiny = with_plain_tokenizer(write_model(folder / "tiny", name))
    losses, _, ratios = ten_steps(pretrained(tiny, task="preferences"), "preferences.jsonl")
    architecture = json.loads((tiny / "config.json").read_text())["architectures"][0]
    policy, reference = theirs.loaded(tiny, architecture), theirs.loaded(tiny, architecture).requires_grad_(False)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    texts, starts = [], []
    for row in map(json.loads, (folder / "preferences.jsonl").read_text().splitlines()):
        prompt = [{"role": "user", "content": row["prompt"]}]
        for answer in (row["chosen"], row["rejected"]):
            starts.append(len(tokenizer.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"]))
            ids = tokenizer.apply_chat_template([*prompt, {"role": "assistant", "content": answer}])["input_ids"]
            texts.append(torch.tensor(ids[: len(ids) - ids[::-1].index(tokenizer.eos_token_id)]))
    ids, places = torch.nn.utils.rnn.pad_sequence(texts, batch_first=True), torch.arange(max(map(len, texts)))
    answers = (places >= torch.tensor(starts)[:, None]) & (places < torch.tensor(list(map(len, texts)))[:, None])

    def likelihood(model):
        each = model(ids).logits[:, :-1].log_softmax(-1).gather(2, ids[:, 1:, None])[..., 0]
        return (each * answers[:, 1:]).sum(1).view(-1, 2)

    def loss():
        chosen, rejected = (likelihood(policy) - likelihood(reference)).T
        return -torch.nn.functional.logsigmoid(0.1 * (chosen - rejected)).mean()

    np.testing.assert_allclose(losses, their_steps(policy, loss), rtol=1e-3)
    exported = likelihood(theirs.loaded(folder / "out", architecture)) - likelihood(reference)
    np.testing.assert_allclose(ratios, exported.detach(), atol=1e-3)


@pytest.mark.parametrize(("name", "masked"), [pytest.param("wav2vec2", False, marks=gate), ("wav2vec2, large", True)])
def test_transcription(folder, name, masked):
    tiny = write_task_model(folder / "tiny", name, "transcription", LETTERS)
    settings = json.loads((file := tiny / "preprocessor_config.json").read_text())
    file.write_text(json.dumps(settings | {"return_attention_mask": masked}))
    losses, _, logits = ten_steps(ours := pretrained(tiny, dropout=0), "speech")
    model, processor = theirs.loaded(tiny, "Wav2Vec2ForCTC"), transformers.Wav2Vec2Processor.from_pretrained(tiny)
    sounds = []
    for number in range(20):
        with wave.open(f"speech/{number}.wav") as sound:
            sounds.append(np.frombuffer(sound.readframes(1 << 20), "<i2") / np.float32(1 << 15))
    inputs = processor.feature_extractor(
        sounds, sampling_rate=8000, padding=True, return_attention_mask=True, return_tensors="pt"
    )
    inputs = {name: tensor for name, tensor in inputs.items() if masked or name != "attention_mask"}
    spelt = processor.tokenizer(["AB C", "CAB", "B A", "AA", "C B"] * 4, padding=True, return_tensors="pt")
    labels = spelt["input_ids"].masked_fill(spelt["attention_mask"] == 0, -100)
    np.testing.assert_allclose(losses, their_steps(model, lambda: model(**inputs, labels=labels).loss), rtol=1e-3)
    longest = int(np.argmax(list(map(len, sounds))))
    exported = theirs.loaded(folder / "out", "Wav2Vec2ForCTC")(**inputs).logits.detach()
    np.testing.assert_allclose(logits[longest], exported[longest], atol=1e-4 * np.abs(logits).max())
    heard = transformers.pipeline("automatic-speech-recognition", "out")(sounds[longest])["text"]
    assert heard.split() == transcribed(ours.classes, logits[longest]).split()


@gate
def test_ctc_is_pytorchs():
    letters, frames = np.array([[1, 1, 3, 0], [3, -1, -1, -1], [-1] * 4, [1, 1, 1, -1]]), np.array([9, 1, 3, 4])
    logits = torch.randn(4, 9, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0), requires_grad=True)
    scores, counts = logits.log_softmax(-1), (letters >= 0).sum(axis=1).tolist()
    expected = torch.nn.functional.ctc_loss(
        scores.transpose(0, 1), torch.tensor(letters.clip(0)), frames.tolist(), counts, 2, "none", zero_infinity=True
    )
    losses, gradient = ctc(scores.detach().numpy(), letters, frames, blank=2)
    np.testing.assert_allclose(losses, expected.detach(), atol=1e-12)
    (ours,) = torch.autograd.grad(scores, logits, torch.tensor(gradient), retain_graph=True)
    np.testing.assert_allclose(ours, torch.autograd.grad(expected.sum(), logits)[0], atol=1e-12)


@pytest.mark.parametrize(
    ("name", "task", "classes", "data", "kind"),
    [
        ("roberta", "tags", TAGS, "tags.conll", "AutoModelForTokenClassification"),
        ("bert", "embeddings", None, "pairs.csv", "AutoModel"),
        ("llama", "preferences", None, "preferences.jsonl", "AutoModelForCausalLM"),
        ("wav2vec2, large", "transcription", LETTERS, "speech", "AutoModelForCTC"),
    ],
)
def test_peft_loads_the_adapter_and_it_loads_here(folder, name, task, classes, data, kind):
    peft = pytest.importorskip("peft")
    tiny = write_task_model(folder / "tiny", name, task, classes)
    model = pretrained(tiny, task=task, lora=2, dropout=0)
    _, batch, _ = ten_steps(model, data, embedding(3) if task == "embeddings" else None)
    inputs = batch.inputs[0][:1, 0] if task == "preferences" else batch.inputs[:1]
    given, auto = torch.from_numpy(inputs.reshape(1, -1)), getattr(transformers, kind)
    adapted = peft.PeftModel.from_pretrained(auto.from_pretrained(tiny), "adapter").eval()
    before, merged = (auto.from_pretrained(path)(given)[0].detach() for path in (tiny, "out"))
    assert not np.allclose(before, merged, atol=1e-3)
    np.testing.assert_allclose(adapted(given)[0].detach(), merged, atol=1e-4)
    exported = pretrained("out", task=task.replace("preferences", "next token"))
    np.testing.assert_allclose(pretrained("adapter").predict(inputs), exported.predict(inputs), atol=1e-4)


@pytest.mark.published
@pytest.mark.parametrize("marks", ["BI", "IE", "BIES", "BMES"])
def test_f1_is_that_of_seqeval(marks):
    """Random tags also break their scheme, as those of an untrained network do."""
    from seqeval.metrics import f1_score

    tags = ["O", *(f"{mark}-{kind}" for mark in marks for kind in ("PER", "A-B"))]
    truth, predicted = np.random.default_rng(0).integers(len(tags), size=(2, 300, 7))
    predicted[::2, :5] = truth[::2, :5]
    theirs = [[[tags[one].replace("M-", "I-") for one in row] for row in rows] for rows in (truth, predicted)]
    (f1,) = tagging(tags).metrics
    assert f1.value(f1.sums(np.eye(len(tags))[predicted], truth)) == pytest.approx(f1_score(*theirs), abs=1e-12)
