"""The run in numbers: what summary.json holds, and the table that rank 0 shows at the end."""

import hashlib
import math
import statistics
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from socket import gethostname
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.messages.rank_names import numbered
from mpitrain.base.messages.spelling import spelled
from mpitrain.base.native import LOSS, bfloat16_tiles, compiled, kernel_path, kernel_threads
from mpitrain.data.wording import counted
from mpitrain.device import peak_of
from mpitrain.engines.agreement import (
    TREE,
    combined,
    different_texts,
    differs,
    first_rank,
    from_rank_0,
    rows,
    text_of,
    vector_from,
)
from mpitrain.models.task import Score, Task
from mpitrain.ops.product_precision import LEAST_SIDE, lack_of_integers
from mpitrain.parallel.mesh import INSIDE, REPLICAS, sides_of
from mpitrain.parallel.strategies.catalogue import STRATEGIES
from mpitrain.parallel.traffic import count_bytes
from mpitrain.training.checks.hardware import hash_of
from mpitrain.training.description.rules import BALANCE, broken
from mpitrain.training.loop.display import print_listing
from mpitrain.training.loop.results import beside_guessing, by_lead_time
from mpitrain.training.loop.speed_hints import FEW_STEPS, about_speed, describe_graphs, describe_schedule
from mpitrain.training.loop.time_shares import PARTS, SHARED_CORES, TOGETHER, WORTH_SHOWING, TimeShares
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.trainer.base import BaseTrainer

if TYPE_CHECKING:
    from mpitrain.base.messages.console import Console

WORTH_A_HINT = 0.15
"""The share of a run's time that balancing must promise to save, for the summary to name it."""

BF16_IS_FASTER = "large products take most of a step: --precision bf16 computes them faster here, on {}"
NO_LARGE_PRODUCT = f"no effect: no product of a step has {LEAST_SIDE} rows and columns, and that depth"


def digest(trainer: BaseTrainer) -> str:
    """Return the SHA-256 of the first replica's parameters, which only rank 0 gathers. Collective."""
    found = hashlib.sha256()
    for learner in trainer.bound_learners.values():
        for _, block in learner.parameter_blocks(to_all=False):
            found.update(block.data)
    return text_of(trainer.world, found.hexdigest())


def replicas_alike(trainer: BaseTrainer) -> bool:
    """Return whether all ranks that hold the same parameters have the same bits of them. Collective."""
    arrays = [one.strategy.masters for one in trainer.bound_learners.values() if one.is_replicated]
    for frozen in (one.replica.frozen for one in trainer.bound_learners.values()):
        arrays += [] if frozen.is_divided else [piece.array for _, piece in frozen.pieces()]
    return first_rank(trainer.world, differs(trainer.mesh[trainer.partition.sides.same_state], hash_of(arrays))) is None


def distance_of(trainer: BaseTrainer) -> float | None:
    """Return the consensus distance of the replicas' models; None if they have one model. Collective."""
    if trainer.strategy.alike:
        return None
    from mpitrain.training.scoring.own_scores import consensus_distance

    return consensus_distance(trainer.main_learner)


def describe_kernels(precision: str = "fp32") -> str:
    """Return the path of this process and its threads, or why it computes with NumPy and what that costs."""
    path, threads = kernel_path(), kernel_threads()
    if path.kernels is None:
        return f"numpy ({path.why}: {LOSS})"
    instead = f" (fp32 in place of int16: {lack})" if precision == "int16" and (lack := lack_of_integers()) else ""
    tiles = bfloat16_tiles().name if precision == "bf16" else ""
    return f"{tiles or path.name}, {threads} thread{'s' if threads > 1 else ''} a rank{instead}"


def summarise(
    trainer: BaseTrainer,
    spent: TimeShares,
    training_loss: float | None,
    held_out: Evaluation | None,
    seconds: float,
    network: str | None = None,
) -> dict[str, Any]:
    """Rates and seconds are of this process's part of the run, if it was resumed. `network`: the modelled one of
    virtual ranks. Collective."""
    steps = spent.step_seconds  # none, if the run had taken all of them, but was cut before its end
    world, shares, score, memory = trainer.world, spent.total, trainer.task.score, trainer.device.memory()
    rate, own = spent.samples / sum(steps) if sum(steps) else None, dict[str, Any]()
    if (survivors := trainer.main_learner.survivors) is not None:
        own["faults"] = survivors.summary()
        rate = rate if survivors.is_alive else None
        steps = vector_from(world, np.array(steps, float), first_rank(world, survivors.is_alive) or 0).tolist()
    if not trainer.strategy.alike:
        rates = rows(world, np.array([rate or 0.0]))[:, 0].tolist()
        rate = sum(rates) / trainer.mesh.size(INSIDE)
        own |= {"samples_per_second_of_ranks": rates, "apart": distance_of(trainer)}
    if trainer.parts is not None:
        own |= {"reproducible_parts": trainer.parts.turns.parts, "instruction_set": trainer.parts.instruction_set}
    if trainer.options.balance:
        own["shares"] = trainer.batches.of_replicas().tolist()
    elif slow := _slow_replica(trainer, spent):
        own["slow_replica"] = slow
    own |= about_speed(trainer, steps)
    if network is None and trainer.precision == "int16" and _has_had_no_integers(trainer) and any(steps):
        own["int16_unused"] = True
    if network is None and trainer.precision == "fp32" and (tiles := _faster_tiles(trainer, sum(steps))):
        own["bf16_tiles"] = tiles
    if held_out is not None and held_out.expert_loads:
        own["expert_loads"] = dict(held_out.expert_loads)
    if held_out is not None and held_out.terms:
        own["loss_terms"] = list(held_out.terms)
    with nullcontext() if trainer.strategy.alike else trainer.strategy.consensus():
        found = digest(trainer)
        same = replicas_alike(trainer)
    has_skipped = any(one.passes.has_skipped for one in trainer.bound_learners.values())
    flops, skipping = combined(world, [float(trainer.flops), has_skipped])
    flops /= world.size
    if rate and getattr(trainer.samples, "kind", None) == "text" and trainer.batches.predictions:
        own["tokens_per_second"] = rate * trainer.batches.predictions
    if trainer.device.name == "cuda" and network is None:
        own |= _share_of_peak(trainer, 0.0 if skipping else flops * world.size, sum(steps))
    metrics = {"loss": math.nan} if held_out is None else held_out.metrics
    results = {f"test_{name}": value if math.isfinite(value) else None for name, value in metrics.items()}
    on_host, networks = trainer.device.xp is np, trainer.bound_learners
    kernels = "; ".join(different_texts(world, describe_kernels(trainer.precision)))
    if trainer.description.own_step:
        own |= {"learners": list(networks), "test_loss": None}
        score = score._replace(label=score.label if held_out is None else held_out.main)
    return own | {
        "kernels": kernels if on_host else None,
        "flops_per_second": flops / shares.computing if steps and shares.computing and flops and not skipping else None,
        **results,
        "score": score.label,
        "shown_score": "" if held_out is None else score.shown(held_out.score),
        **_own_scores(trainer, held_out, score),
        "judged_by": None if held_out is None or trainer.description.own_step else _judge(trainer, held_out),
        "held_out_samples": trainer.held_out_count,
        "train_loss": training_loss,
        "model": ", ".join(name or type(trainer.model).__name__ for name in networks),
        "data": trainer.batches.name,
        "samples_per_second": rate,
        "step_seconds": statistics.median(steps) if steps else None,
        "communication_share": shares.communication_share,
        **shares.fields,
        "total_seconds": seconds,
        "network": network,
        "steps": trainer.done,
        "epochs": trainer.done / trainer.steps_an_epoch,
        "ranks": world.size,
        "crowded": world.crowded,
        "mesh": str(trainer.mesh),
        "global_batch": trainer.global_batch,
        "parameters": sum(one.partition.whole.count for one in networks.values()),
        "frozen_parameters": sum(one.partition.whole.only(trainer.frozen).count for one in networks.values()),
        "device": str(trainer.device),
        "precision": "fp32" if trainer.precision == "int16" and lack_of_integers() else trainer.precision,
        "skipped_steps": sum(one.update.skipped for one in networks.values()),
        "device_bytes_used": memory and memory.used,
        "device_bytes_taken": memory and memory.total,
        "collective": " + ".join(trainer.strategy.collectives),
        "algorithm": trainer.strategy.algorithms,
        "algorithm_why": trainer.strategy.why if trainer.parts is None else "proved to sum in the fixed tree",
        "engine": trainer.strategy.engines if trainer.strategy.world.size > 1 else world.engine,
        "strategy": type(trainer.strategy.between_replicas).__name__,
        **count_bytes(world, [one.traffic for one in networks.values()]),
        "exchanges": trainer.done // trainer.strategy.every,
        "replicas_alike": same,
        "parameters_sha256": found,
        "details": None if held_out is None else held_out.details(trainer),
    }


def _share_of_peak(trainer: BaseTrainer, flops: float, seconds: float) -> dict[str, float]:
    """Return which share of their peak the GPUs reach with so many `flops` in all; nothing if unknown. Collective."""
    device = trainer.device
    gpus = different_texts(
        trainer.world, f"{peak_of(str(device), trainer.precision)} {gethostname()} {device.identity()}"
    )
    peaks = [float(gpu.split()[0]) for gpu in gpus]
    return {"share_of_peak": flops / seconds / sum(peaks)} if all(peaks) and flops and seconds else {}


def _faster_tiles(trainer: BaseTrainer, seconds: float) -> str:
    """Return the tiles for bfloat16, if large products took half of the `seconds` of this rank's steps; else ""."""
    is_worth_it = seconds > 0 and trainer.products.large_seconds >= seconds / 2
    return bfloat16_tiles().name if is_worth_it and trainer.options.optimiser != "lbfgs" else ""


def _has_had_no_integers(trainer: BaseTrainer) -> bool:
    """Return whether the compiled kernels have computed no product of a step on integers, on any rank. Collective."""
    return first_rank(trainer.world, trainer.products.has_had_any or compiled() is None) is None


def _own_scores(trainer: BaseTrainer, held_out: Evaluation | None, score: Score) -> dict[str, Any]:
    """Return the entries about the scores of the replicas' own models. Where all have one model, it is their own."""
    mean, worst, samples = math.nan, math.nan, 0
    if held_out is not None and trainer.strategy.alike:
        mean, worst, samples = held_out.score, held_out.score, trainer.held_out_count
    elif held_out is not None and held_out.own is not None:
        mean, worst, samples = held_out.own
    found: dict[str, Any] = {"own_score_samples": samples}
    for key, value in (("own_score", mean), ("worst_own_score", worst)):
        found[key] = value if math.isfinite(value) else None
        found[f"shown_{key}"] = score.shown(value) if samples else ""
    return found


def describe_own_scores(summary: Mapping[str, Any]) -> str:
    """Return the mean and the worst score of the replicas' own models; "" unless they have any."""
    if "apart" not in summary or not summary.get("shown_own_score"):
        return ""
    samples = summary["own_score_samples"]
    basis = f" (estimated from {samples:,} samples)" if samples < summary["held_out_samples"] else ""
    return f"{summary['shown_own_score']} on average, the worst {summary['shown_worst_own_score']}{basis}"


def _judge(trainer: BaseTrainer, held_out: Evaluation) -> dict[str, Any]:
    """Describe the result by which the run is compared with others. It has a `batch` if it depends on that."""
    judge = trainer.task.judged_by
    return {
        "key": judge.key,
        "label": judge.label,
        "shown": judge.shown(held_out.metrics[judge.key]),
        "higher_is_better": judge.higher_is_better,
        "batch": trainer.global_batch if trainer.description.task.whole_batch else None,
    }


def _slow_replica(trainer: BaseTrainer, spent: TimeShares) -> dict[str, Any] | None:
    """Return which replica has kept the others waiting, and what balancing promises; None if that is little.

    Collective.
    """
    run = trainer.description
    balanced = replace(run, options=replace(run.options, balance=True))
    if trainer.world.crowded or any(rule.blamed is BALANCE for rule in broken(balanced)):
        return None
    computing = trainer.world.gather(np.array([spent.computing]), algorithm=TREE)
    return from_rank_0(trainer.world, lambda: _slowest_among(trainer, spent, np.asarray(computing)))


def _slowest_among(trainer: BaseTrainer, spent: TimeShares, computing: np.ndarray) -> dict[str, Any] | None:
    """Do the work of `_slow_replica`, given the seconds that each rank has computed."""
    counts = trainer.batches.of_replicas()
    seconds = computing.reshape(len(counts), -1).max(axis=1)  # the ranks of a replica are neighbours
    if len(spent.step_seconds) < FEW_STEPS or counts.min() < 2 or not seconds.all():
        return None
    saved = seconds.max() - counts.sum() / (counts / seconds).sum()
    if saved < WORTH_A_HINT * sum(spent.step_seconds):
        return None
    slowest = int(seconds.argmax())
    slower = float(seconds[slowest] / np.median(np.delete(seconds, slowest)))
    return {"replica": slowest, "slower": slower, "option": spelled("balance", True)}


def describe_shares(summary: Mapping[str, Any]) -> str:
    """Return the samples of each replica in a balanced run; or the option for that, if the run would gain by it."""
    who = "rank" if summary["mesh"] == f"data={summary['ranks']}" else "replica"
    if slow := summary.get("slow_replica"):
        more = f"{slow['slower']:.1f} times as long as the others" if slow["slower"] > 1.1 else "longer than others"
        return f"even, but {who} {slow['replica']} computes {more}: {slow['option']} gives it fewer samples"
    if not (shares := summary.get("shares")):
        return ""
    if len(shares) <= 8:
        return f"{', '.join(map(str, shares))} samples of a step, by speed"
    least, most = int(np.argmin(shares)), int(np.argmax(shares))
    return f"from {shares[least]} samples of a step ({who} {least}) to {shares[most]} ({who} {most}), by speed"


def result_rows(summary: Mapping[str, Any], task: Task) -> dict[str, str]:
    """Return the first lines of the summary by name: what the run has learnt, and what that is worth."""
    score, held_out = summary["shown_score"], counted(summary["held_out_samples"], "sample")
    lines = {f"held-out {task.score.label}": score and f"{score} on {held_out}"}
    lines |= {"  of the own models": describe_own_scores(summary)} | beside_guessing(summary["details"])
    for name in (metric.name for metric in task.metrics if metric.name.replace("_", " ") not in lines):
        lines[f"held-out {name}"] = "" if (value := summary.get(f"test_{name}")) is None else f"{value:.4g}"
    if summary["test_loss"] is not None:
        lines.setdefault("held-out loss", f"{summary['test_loss']:#.4g}")
        lines |= {f"  of which {name}": f"{summary[f'test_{name}']:#.4g}" for name in summary.get("loss_terms", ())}
    training = _named_results(summary, "final_train_", "training")
    if "learners" in summary:
        lines = _named_results(summary, "test_", "held-out")
        training = _named_results(summary, "train_", "training") | training  # callbacks may have added some
    return (
        lines
        | training
        | {
            "best": describe_best(summary["best"], task.score) if "best" in summary else "",
            "stopped early": summary.get("stopped", ""),
        }
    )


def _named_results(summary: Mapping[str, Any], prefix: str, label: str) -> dict[str, str]:
    """Return a line for each result whose key has this `prefix`."""
    found = {key.removeprefix(prefix): value for key, value in summary.items() if key.startswith(prefix)}
    return {f"{label} {name}": f"{value:#.4g}" for name, value in found.items() if value is not None}


def show(console: "Console", summary: dict[str, Any], folder: str, task: Task) -> None:
    """Print the table at the end of a run: first the result, then the lines about the system."""
    from rich.table import Table

    from mpitrain.base.messages.console import styled

    total = sum(summary[f"{part}_seconds"] or 0.0 for part in PARTS) or 1.0

    data = seconds if (seconds := summary.get("data_seconds") or 0.0) >= WORTH_SHOWING * total else 0.0

    def spent(*parts: str) -> str:
        seconds = sum(summary[f"{part}_seconds"] or 0.0 for part in parts) - data * ("computing" in parts)
        return f"{seconds:{'.2f' if summary['network'] is None else '.3g'}} s ({seconds / total:.0%})"

    since = f" (times since step {summary['resumed_at']})" if summary["resumed_at"] else ""
    table = Table(show_header=False, title=f"summary{since}", title_justify="left", title_style="bold")
    alike = "identical on all ranks" if summary["replicas_alike"] else "NOT identical on all ranks"
    if "apart" in summary:
        models = "the living ranks' models" if summary.get("faults", {}).get("crashed_ranks") else "all models"
        alike = f"the mean of {models} (they differ from it by {100 * summary['apart']:.3g} %)"
    network, rate = summary["network"], summary["samples_per_second"]
    timed = summary["step_seconds"] is not None  # in an asynchronous run, the other ranks may have taken all steps
    slowest, waiting = f"rank {summary['slowest_rank']}", summary["waiting_seconds"]
    if summary.get("crowded"):  # a rank that is late may only have lacked a core
        exchanging = {"not computing": f"{spent('communicating', 'waiting')}; {SHARED_CORES}"}
    elif waiting is None:
        exchanging = {TOGETHER[1]: f"{spent('communicating')}, least on {slowest}"}
    else:
        mostly = f", mostly for {slowest}" if waiting > 0.01 * total else ""
        exchanging = {"communicating": spent("communicating"), "waiting": spent("waiting") + mostly}
    flops = None if network else summary["flops_per_second"]  # virtual ranks compute as fast as their model says
    flops = flops and flops * summary["computing_seconds"] / max(summary["computing_seconds"] - data, 1e-9)
    speed = f", {flops / 1e9:,.{1 if flops < 1e11 else 0}f} GFlop/s a rank" if flops else ""
    frozen = f" ({summary['frozen_parameters']:,} frozen)" if summary["frozen_parameters"] else ""
    alone, replicas = summary["ranks"] == 1, any(sides_of(summary["mesh"]).get(side, 1) > 1 for side in REPLICAS)
    for name, value in result_rows(summary, task).items():
        if value:
            table.add_row(name, styled(value, "bold yellow" if name == "warning" else ""))
    table.add_section()
    for name, value in (
        ("samples/s", f"{rate:,.{0 if rate > 10 else 2}f}" if rate else ""),
        ("tokens/s", f"{summary['tokens_per_second']:,.0f}" if "tokens_per_second" in summary else ""),
        ("share of the GPUs' peak", f"{summary['share_of_peak']:.1%} (MFU)" if "share_of_peak" in summary else ""),
        ("ranks", f"{ranks_as(summary['ranks'], summary['mesh'])}, global batch {summary['global_batch']}"),
        ("shares", describe_shares(summary)),
        ("predicted time", f"{summary['total_seconds']:.4g} s on network {network}" if network else ""),
        ("steps", f"{summary['steps']}" + (f", median {summary['step_seconds'] * 1e3:.2f} ms" if timed else "")),
        ("time in steps", f"{summary['training_seconds']:.4g} s" if "apart" in summary else ""),
        ("computing", (f"{total:.3g} s" if alone and not data else spent("computing")) + speed if timed else ""),
        ("waiting for data", spent("data") if data else ""),
        *(() if alone or not timed else exchanging.items()),
        (summary["collective"] or "strategy", _exchange(summary) if replicas else ""),
        ("engine", "" if alone else summary["engine"]),
        ("kernels", summary["kernels"] or ""),
        ("graphs", describe_graphs(summary)),
        ("schedule", describe_schedule(summary)),
        ("int16", NO_LARGE_PRODUCT if summary.get("int16_unused") else ""),
        ("hint", BF16_IS_FASTER.format(summary["bf16_tiles"]) if "bf16_tiles" in summary else ""),
        ("device", _device(summary)),
        ("parameters", f"{summary['parameters']:,}{frozen}{f', {alike}' if replicas else ''}"),
        ("parameter SHA-256", summary["parameters_sha256"][:16] + "..."),
        ("reproducible", describe_parts(summary)),
        ("load of experts", describe_loads(summary.get("expert_loads", {}))),
        ("faults", describe_faults(summary)),
        ("failures", describe_failures(summary)),
        ("member", describe_member(summary)),
        ("run folder", folder),
    ):
        if value:
            table.add_row(name, value)
    console.print(table)
    if (errors := by_lead_time(summary["details"])) is not None:
        print_listing(console, errors)


def describe_best(best: Mapping[str, Any], score: Score) -> str:
    """Return the best result of a run, and when it was reached."""
    own = best["metric"] == score.key
    value = f"{score.label} {score.shown(best['value'])}" if own else f"{best['metric']} {best['value']:.4g}"
    return f"{value} in epoch {best['epoch']}, step {best['step']}"


def describe_faults(summary: Mapping[str, Any]) -> str:
    """Return what the faults of virtual ranks have done to a gossip that went on; else ""."""
    if (faults := summary.get("faults")) is None:
        return ""
    arrived, lost, silenced = (faults[f"{fate}_messages"] for fate in ("arrived", "lost", "silenced"))
    parts = [f"{numbered(faults['crashed_ranks'])} crashed"] if faults["crashed_ranks"] else []
    if "returned_ranks" in faults:
        parts.append(f"{numbered(faults['returned_ranks'])} crashed and returned")
    parts.append(f"{lost + silenced:,} of {arrived + lost + silenced:,} messages never came")
    if faults["drift"] is not None:
        parts.append(f"that moved the mean by {100 * faults['drift']:.3g} %")
    return "; ".join(parts)


def describe_failures(summary: Mapping[str, Any]) -> str:
    """Return how many failures a run has had under --survive, and the share of its time that was useful; else ""."""
    if (share := summary.get("useful_share")) is None:
        return ""
    return f"{len(summary['failures']) or 'none'}; {100 * share:.1f} % of the time was useful"


def describe_member(summary: Mapping[str, Any]) -> str:
    """Return what a job has given to a run that it has joined; else ""."""
    if (member := summary.get("member")) is None:
        return ""
    return (
        f"{member['name']}: {counted(member['rounds'], 'round')}, {member['share_in_steps']:.0%} of the time in steps"
    )


def describe_parts(summary: Mapping[str, Any]) -> str:
    """Return on which ranks a reproducible run has the same bits; nothing for another run."""
    parts = summary.get("reproducible_parts")
    return f"the same bits on up to {parts} data parallel ranks, on {summary.get('instruction_set')}" if parts else ""


def describe_loads(loads: Mapping[str, list[int]]) -> str:
    """Return the least and the most that any expert has of its layer's held-out tokens, beside an even share."""
    shares = [count * len(counts) / (sum(counts) or 1) for counts in loads.values() for count in counts]
    return f"{min(shares):.2f} to {max(shares):.2f} times an even share" if shares else ""


def ranks_as(ranks: int, mesh: str) -> str:
    """How many, and how they share the work if not by data alone."""
    return str(ranks) if mesh == f"data={ranks}" else f"{ranks} as {mesh}"


def _exchange(summary: dict[str, Any]) -> str:
    """Say how replicas learn from each other, and why so."""
    names = {home.partition(":")[2]: name for name, home in STRATEGIES.homes.items()}
    if summary["collective"] == "gossip" and summary["algorithm_why"] == "requested" and summary["strategy"] in names:
        return f"{names[summary['strategy']]} on the graph {summary['algorithm'].partition('(')[0]}"
    return f"{summary['algorithm']} ({summary['algorithm_why']})" if summary["algorithm"] else summary["strategy"]


def _device(summary: dict[str, Any]) -> str:
    """The device and its numbers; nothing about the CPU in float32, which goes without saying."""
    if summary["device_bytes_used"] is None:
        memory = ""
    else:
        used, taken = (summary[f"device_bytes_{what}"] / 2**20 for what in ("used", "taken"))
        memory = f", {used:,.0f} MiB of memory used, {taken:,.0f} MiB reserved"
    skipped = f", {summary['skipped_steps']} steps skipped" if summary["skipped_steps"] else ""
    plain = not memory and summary["precision"] == "fp32"
    return "" if plain else f"{summary['device']}, {summary['precision']}{skipped}{memory}"
