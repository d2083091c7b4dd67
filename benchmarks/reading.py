"""How fast data of a path are ready, and what they cost a rank.

    python benchmarks/reading.py [csv] [first] [wide] [memory] [photos] [--folder FOLDER]

Needs pandas, and the extras tables and images. The made-up files take about 1 GB in FOLDER, and are kept there.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import numpy as np

ROWS, PHOTOS, TURNS = 5_000_000, 20_000, 7
TARGETS = {"ratings": None, "plants": "species"}


def table(folder: Path, name: str, rows: int) -> Path:
    """Write a CSV file like MovieLens' ratings, or one of numbers and categories, unless it is there."""
    import pandas as pd

    path, random = folder / f"{name}-{rows}.csv", np.random.default_rng(0)
    if path.exists():
        return path
    if name == "ratings":
        columns = {
            "userId": random.integers(1, 30_000, rows),
            "movieId": random.integers(1, 20_000, rows),
            "rating": random.integers(1, 11, rows) / 2,
            "timestamp": random.integers(800_000_000, 1_600_000_000, rows),
        }
    else:
        kind = random.integers(3, size=rows)
        columns = {
            "id": np.arange(rows),
            "height": (20 + 9 * kind + random.normal(0, 2, rows)).round(1),
            "width": np.where(random.random(rows) < 0.1, np.nan, (5 - kind + random.normal(0, 0.5, rows)).round(2)),
            "soil": random.choice(["clay", "sand", "loess"], rows),
            "species": np.array(["alder", "birch", "cedar"])[kind],
        }
    pd.DataFrame(columns).to_csv(path, index=False)
    return path


def solver_output(folder: Path, spaces: bool) -> Path:
    """Write a million rows of ten numbers, as CSV or in columns with spaces, unless they are there."""
    path, names = folder / f"solver.{'dat' if spaces else 'csv'}", [*"abcdefghi", "y"]
    if not path.exists():
        numbers = np.random.default_rng(0).normal(size=(1_000_000, len(names)))
        format, separator = ("%15.7e", " ") if spaces else ("%.5f", ",")
        np.savetxt(path, numbers, format, separator, header=separator.join(names), comments="")
    return path


def processor_seconds(folder: Path, code: str) -> float:
    """Return the CPU time of a new process that runs some code, with its imports."""
    environment = os.environ | {"MPITRAIN_CACHE": str(folder / "cache"), "OPENBLAS_NUM_THREADS": "1"}
    command = [sys.executable, "-c", f"{code}; import time; print(time.process_time())"]
    return float(subprocess.run(command, env=environment, check=True, capture_output=True).stdout)


def genes(folder: Path, columns: int) -> Path:
    """Write a CSV file of 200 rows with so many columns of numbers, unless it is there."""
    import pandas as pd

    path, numbers = folder / f"genes-{columns}.csv", np.random.default_rng(0).lognormal(1, 1, (200, columns)).round(4)
    if not path.exists():
        pd.DataFrame(numbers).add_prefix("gene").assign(label=["a", "b"] * 100).to_csv(path, index=False)
    return path


def photos(folder: Path) -> Path:
    """Write JPEG files of 160 x 120 pixels in ten classes, unless they are there."""
    from PIL import Image

    path, random = folder / "photos", np.random.default_rng(0)
    for number in range(PHOTOS) if not (path / f"9/{PHOTOS - 1}.jpg").exists() else ():
        (path / str(number % 10)).mkdir(parents=True, exist_ok=True)
        pixels = random.integers(120, size=(12, 16, 3), dtype=np.uint8)
        pixels[1 + number % 10] = 250
        Image.fromarray(pixels).resize((160, 120)).save(path / f"{number % 10}/{number}.jpg")
    return path


def job(ranks: int, folder: Path, *arguments: object) -> dict:
    """Run a measurement of this file on some ranks, with an empty cache, and return what rank 0 prints."""
    shutil.rmtree(folder / "cache", ignore_errors=True)
    launcher = ["-m", "mpitrain", "run", "-n", str(ranks)] if ranks > 1 else []
    command = [sys.executable, *launcher, __file__, "--as-rank", *map(str, arguments)]
    environment = os.environ | {"MPITRAIN_CACHE": str(folder / "cache")}
    return json.loads(
        subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout.splitlines()[-1]
    )


def pandas_seconds(path: str) -> dict:
    """Time `pandas.read_csv`, without the import."""
    import pandas as pd

    began = time.perf_counter()
    pd.read_csv(path)
    return {"seconds": time.perf_counter() - began}


def ready_seconds(world, config) -> dict:
    """Time the way from the file to a first batch, with an empty cache and with a full one, without imports."""
    import pyarrow.csv  # noqa: F401

    from mpitrain.training.command.reading import samples_for

    found = {}
    for name in ("seconds", "again"):
        world.barrier()
        began = time.perf_counter()
        samples_for(world, config).batch(np.arange(32))
        found[name] = time.perf_counter() - began
    return found


def peak_memory(world, config) -> dict:
    """Prepare and train 300 steps. Return the most memory that a rank had of its own, without mapped files, in MiB."""
    from mpitrain.training.command.build import build
    from mpitrain.training.command.reading import samples_for

    peak = [0]

    def watch() -> None:
        while True:
            status = dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())
            peak[0] = max(peak[0], int(status["RssAnon"].split()[0]))
            time.sleep(0.002)

    threading.Thread(target=watch, daemon=True).start()
    trainer = build(world, config, samples_for(world, config))
    for _ in range(300):
        trainer.step()
    trainer.close()
    return {"MiB": int(world.allreduce(np.array(peak), "max")[0]) / 1024}


def epoch_seconds(world, config) -> dict:
    """Train an epoch on the folder and one on the same arrays in memory, in turns of 20 steps."""
    from mpitrain.data import Images
    from mpitrain.training.command.build import build
    from mpitrain.training.command.reading import samples_for

    began = time.perf_counter()
    mapped = samples_for(world, config)
    found = {"prepared": time.perf_counter() - began, "folder": 0.0, "memory": 0.0}
    arrays = (mapped.train_inputs, mapped.train_targets, mapped.test_inputs, mapped.test_targets)
    in_memory = Images("memory", mapped.classes, *(np.array(rows[:]) for rows in arrays), schema=mapped.schema)
    config = replace(config, epochs=1)
    trainers = {"folder": build(world, config, mapped), "memory": build(world, config, in_memory)}
    for start in range(0, trainers["folder"].steps_an_epoch, 20):
        for name, trainer in trainers.items():
            began = time.perf_counter()
            for _ in range(min(20, trainer.steps_an_epoch - start)):
                trainer.step()
            found[name] += time.perf_counter() - began
    for trainer in trainers.values():
        trainer.close()
    return found


def as_rank(measurement: str, *options: str) -> None:
    """Make one measurement in this process, which is a rank."""
    if measurement == "pandas":
        print(json.dumps(pandas_seconds(*options)))
        return
    import mpitrain
    from mpitrain.cli.options import train_options

    config = replace(train_options(options).config, progress="none")
    with mpitrain.init() as world:
        found = {"ready": ready_seconds, "memory": peak_memory, "epoch": epoch_seconds}[measurement](world, config)
        if world.rank == 0:
            print(json.dumps(found))


def options_for(path: Path, name: str) -> list[object]:
    """Return the options that train on one of the tables."""
    return ["--data", path, *(["--target", TARGETS[name]] if TARGETS[name] else [])]


def main(parts: list[str], folder: Path) -> None:
    """Print the figures."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in TARGETS if "csv" in parts else ():
        path = table(folder, name, ROWS)
        turns = [
            [job(1, folder, "pandas", path), *(job(n, folder, "ready", *options_for(path, name)) for n in (1, 2))]
            for _ in range(TURNS)
        ]
        print(
            f"{name}, {path.stat().st_size / 1e6:.0f} MB: pandas "
            f"{statistics.median(t[0]['seconds'] for t in turns):.2f} s"
        )
        for ranks in (1, 2):
            first, again = (statistics.median(turn[ranks][key] for turn in turns) for key in ("seconds", "again"))
            ratio = statistics.median(turn[ranks]["seconds"] / turn[0]["seconds"] for turn in turns)
            print(
                f"  {ranks} ranks: {first:.2f} s, {ratio:.2f} times as long; from the cache {again:.2f} s", flush=True
            )
    for spaces in (False, True) if "first" in parts else ():
        path, turns = solver_output(folder, spaces), []
        separator = r"\s+" if spaces else ","
        ours = f"from mpitrain.data import load; load({str(path)!r})"
        for _ in range(TURNS):
            shutil.rmtree(folder / "cache", ignore_errors=True)
            codes = (f"import pandas; pandas.read_csv({str(path)!r}, sep={separator!r})", ours, ours)
            turns.append([processor_seconds(folder, code) for code in codes])
        theirs, first, again = np.median(turns, axis=0)
        print(f"{path.name}, CPU time: pandas {theirs:.2f} s; a first load {first:.2f} s, a later one {again:.2f} s")
    for columns in (2000, 20_000) if "wide" in parts else ():
        turns = [job(1, folder, "ready", "--data", genes(folder, columns))["seconds"] for _ in range(3)]
        print(f"200 rows of {columns:,} columns, 1 rank: {statistics.median(turns):.2f} s", flush=True)
    for name in TARGETS if "memory" in parts else ():
        peaks = [
            job(2, folder, "memory", *options_for(table(folder, name, n), name))["MiB"] for n in (ROWS // 10, ROWS)
        ]
        print(f"{name}, a rank's own memory on 2 ranks: {peaks[0]:.0f} MiB; with ten times the rows {peaks[1]:.0f} MiB")
    for model, side in (("cnn", 64), ("resnet20", 32), ("mlp", 32)) if "photos" in parts else ():
        found = job(2, folder, "epoch", "--data", photos(folder), "--model", model, "--image-size", side)
        print(
            f"{PHOTOS:,} photos at {side} pixels, {model}, 2 ranks: prepared in {found['prepared']:.1f} s; an epoch "
            f"takes {found['folder']:.2f} s, {found['folder'] / found['memory']:.3f} times that in memory"
        )


if __name__ == "__main__":
    if sys.argv[1:2] == ["--as-rank"]:
        as_rank(*sys.argv[2:])
    else:
        parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.add_argument("parts", nargs="*", default=["csv", "first", "wide", "memory", "photos"])
        parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir()) / "mpitrain-data")
        asked = parser.parse_args()
        main(asked.parts, asked.folder)
