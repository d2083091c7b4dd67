"""A forecast that a program resumes keeps the rollout with which it began."""

from dataclasses import replace

import numpy as np

import mpitrain
from mpitrain import data, models, nn


def test_a_run_of_0_5_0_still_fills_missing_cells_with_its_outputs(tmp_path):
    u = np.random.default_rng(0).normal(size=(20, 8)).astype(np.float32)
    u[:, 2] = np.nan
    np.savez(tmp_path / "waves.npz", u=u)
    today = data.load(tmp_path / "waves.npz", target="u", lead=1, rollout=2)
    forecast = replace(today.schema.forecast, changes=(), keeps_missing=False)
    as_then = replace(today, schema=replace(today.schema, forecast=forecast))  # as the changelog says

    def held_out_loss(samples, folder, steps):
        model = nn.Conv1d(1, 1, 3, padding=1)  # so a missing cell matters to its neighbours
        with mpitrain.init() as world:
            trainer = mpitrain.Trainer(world, model, models.NUMBERS, samples, lr=0.1, global_batch=4, steps=steps)
            return mpitrain.fit(trainer, tmp_path / folder, progress="none")["test_loss"]

    held_out_loss(as_then, "resumed", steps=1)
    resumed = held_out_loss(today, "resumed", steps=2)
    assert resumed == held_out_loss(as_then, "whole", steps=2)
    assert resumed != held_out_loss(today, "new", steps=2)
