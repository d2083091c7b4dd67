"""`checkpoint export -o net.onnx`: from raw inputs, ONNX Runtime gives what `predict` writes."""

import json
import runpy
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
from published import write_data, write_model

import mpitrain
from mpitrain.models import MODELS

thorough = pytest.mark.thorough


@pytest.fixture
def random():
    return np.random.default_rng(0)


@pytest.fixture
def command(here):
    def run(line, code=0):
        found, out, err = here(*line.split())
        assert found == code, out + err
        return err if code else out

    return run


def session_of(path="net.onnx"):
    session = onnxruntime.InferenceSession(path)
    return session, {key: json.loads(text) for key, text in session.get_modelmeta().custom_metadata_map.items()}


@pytest.mark.thorough
def test_raw_inputs_with_gaps_give_results_in_their_units(command, random):
    x = random.normal([1e5, 280, 0], [900, 15, 1e-3], (70, 3)).astype(np.float32)
    x[3, 1] = np.nan
    np.savez("data.npz", features=x, targets=np.nan_to_num(x[:, :2]) * [2, -1])
    command("--data data.npz --hidden 5 --epochs 1 --folder run")
    command("predict run data.npz -o out.npy")
    assert command("checkpoint export run --layout onnx").startswith(
        "network.onnx: input (batch, 3) -> output (batch, 2)"
    )
    session, about = session_of("network.onnx")
    np.testing.assert_allclose(session.run(None, {"input": x})[0], np.load("out.npy"), rtol=1e-5)
    assert "mean" not in about and (about["kind"], about["targets"]) == ("features", ["targets"])


@pytest.mark.thorough
def test_times_since_1970_keep_their_digits(command, random):
    x = np.stack([random.normal(size=70), 1.7e9 + 3 * np.arange(70)], axis=1)
    np.savetxt("log.csv", np.c_[x[:, ::-1], x[:, 1] % 100], "%.17g", ",", header="when,a,y", comments="")
    command("--data log.csv --target y --hidden 5 --epochs 1 --folder run")
    command("predict run log.csv -o out.npy")
    said = command("checkpoint export run -o net.onnx")
    assert "input (batch, 2) in float64 ->" in said and "in this order: a, when" in said.replace(" and ", ", ")
    np.testing.assert_allclose(session_of()[0].run(None, {"input": x})[0], np.load("out.npy"), atol=1e-3)  # of 100


def test_the_metadata_name_each_feature_of_a_table(command, random):
    sizes, soils = random.normal(size=60).round(3), random.choice(["clay", "sand"], 60)
    rows = [
        [size if at else "", soil, "ab"[int(size > 0)]]
        for at, (size, soil) in enumerate(zip(sizes, soils, strict=True))
    ]
    Path("plants.csv").write_text("\n".join(",".join(map(str, row)) for row in [["size", "soil", "kind"], *rows * 2]))
    command("--data plants.csv --target kind --hidden 5 --epochs 1 --folder run")
    command("predict run plants.csv -o out.npy")
    command("checkpoint export run -o net.onnx")
    session, about = session_of()
    missing = np.arange(60) == 0
    features = {"size": np.where(missing, np.nan, sizes), "size is missing": missing}
    features |= {f"soil={name}": soils == name for name in ("clay", "sand")}
    x = np.stack([features[name] for name in about["inputs"]], axis=1).astype(np.float32)
    np.testing.assert_allclose(session.run(None, {"input": x})[0], np.load("out.npy")[:60], atol=1e-5)
    assert about["classes"] == ["a", "b"]


@thorough
def test_a_rollout_of_a_unet_leaves_the_land_out(command, random):
    h = random.normal(100, 10, (30, 7, 6))
    h[:, 1, 2] = np.nan
    np.savez("sea.npz", h=h.astype(np.float32))
    command(
        "--data sea.npz --inputs h --target h --lead 1 --history 2 --rollout 3 --channels 2 3 --epochs 1 --folder run"
    )
    command("predict run sea.npz -o out.npy")
    command("checkpoint export run -o net.onnx")
    session, about = session_of()
    found = session.run(None, {"input": np.stack([h[:-1], h[1:]], axis=-1).astype(np.float32)})[0]
    np.testing.assert_allclose(found, np.load("out.npy"), rtol=1e-5)
    assert np.isnan(found[:, 1, 2]).all() and (about["inputs"], about["forecast"]["rollout"]) == (["h", "h"], 3)
    x = np.stack([h[:-1], h[1:]], axis=-1).astype(np.float32)
    assert mpitrain.export_onnx(mpitrain.load("run"), x, "own.onnx").outputs == {"output": ("batch", 7, 6, 3, 1)}
    with mpitrain.init() as world:
        np.testing.assert_allclose(mpitrain.load("run", world=world).predict(x), found, rtol=1e-5)


OPTIONS = {
    "gpt": "--sequence 8 --experts 3",
    "textcnn": "--data reviews.csv --inputs text --target stars",
    "unet": "--data volumes.npz --channels 2 3",
}


@thorough
@pytest.mark.parametrize("name", MODELS)
def test_every_built_in_model(command, random, tmp_path, name):
    write_data(tmp_path)
    np.savez("volumes.npz", images=random.random((12, 5, 4, 6, 2)), labels=random.integers(2, size=(12, 5, 4, 6)))
    np.savez("few.npz", images=random.integers(256, size=(40, 12, 12, 1), dtype=np.uint8), labels=np.arange(40) % 3)
    command(f"--model {name} {OPTIONS.get(name, '--data few.npz' * ('resnet' in name))} --steps 1 --folder run")
    command("checkpoint export run -o net.onnx")
    session, _ = session_of()
    given = {
        one.name: (3 * random.random((7, *one.shape[1:]))).astype(np.float32 if "float" in one.type else np.int64)
        for one in session.get_inputs()
    }
    expected = mpitrain.load("run").predict(tuple(given.values()) if len(given) > 1 else given["input"])
    np.testing.assert_allclose(session.run(None, given)[0], expected, atol=1e-4 * abs(expected).max())


@thorough
@pytest.mark.parametrize("name", ["fourier_operator", "graph_network"])
def test_the_networks_of_the_examples(command, name):
    names = runpy.run_path(str(Path(__file__).parents[2] / "examples" / f"{name}.py"))
    model, samples = names.get("model") or names["trainer"].model, names["samples"]
    x = samples.test_inputs[:12] if name == "fourier_operator" else samples.test_batch(slice(12))[0]
    mpitrain.export_onnx(model, x, "net.onnx")
    session, _ = session_of()
    found = session.run(None, dict(zip(("input_1", "input_2"), x, strict=True)) if type(x) is tuple else {"input": x})[
        0
    ]
    np.testing.assert_allclose(found, model.predict(x), atol=1e-4 * abs(found).max())


@pytest.mark.thorough
def test_a_name_gets_its_format_or_a_refusal(command, tmp_path):
    write_data(tmp_path)
    command(f"--model {write_model(tmp_path / 'tiny', 'gpt2')} --data letters.txt --steps 1 --folder run")
    assert "a pretrained model, expected a built-in one" in command("checkpoint export run -o net.onnx", 2)
    assert "expected a name with another ending" in command("checkpoint export run -o net.onnx --layout mpitrain", 2)
    assert "NetCDF is for the results of mpitrain predict" in command("checkpoint export run -o net.nc", 2)
    assert not list(Path().glob("net.*"))
