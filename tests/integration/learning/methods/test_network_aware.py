"""network_aware with compression and client sampling, against a reference implementation."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.data.splits.arrivals import arriving_rows
from fog_learning.job.participation import random_draw
from fog_learning.validation.job_reader import job_from
from fog_sim.exact_consensus import ExactBackend
from support.inline import InlineRun

NODES, ROUNDS, LR, KEPT = 3, 5, 0.1, 4
JOB = {
    "name": "arriving",
    "method": {"name": "network_aware", "local_steps": 1, "movement": "none"},
    "model": {"name": "mlp", "hidden": []},
    "loss": "mse",
    "data": {
        "name": "diabetes",
        "train_limit": 90,
        "arrive": {"intervals": ROUNDS - 1},
    },  # nothing arrives in the last round
    "train": {"rounds": ROUNDS, "batch_size": 1000, "lr": LR, "dtype": "float64"},
    "evaluation": {"where": "none"},
}
TOP, TWO = {"compression": {"up": {"topk": KEPT / 11}, "down": "none"}}, {"participation": {"count": 2}}


def matrix(weights: Any) -> Any:
    weight, bias = (np.asarray(weights[name]) for name in sorted(weights, reverse=True))
    return np.c_[weight, bias]


@pytest.mark.parametrize("keys", [TOP, TWO, TOP | TWO], ids="-".join)
def test_a_sampled_node_steps_once_on_its_new_rows_and_sends_the_largest_changes(
    keys: dict[str, Any],
) -> None:
    job = job_from(JOB | keys)
    assert job.data.arrive is not None
    backend = ExactBackend(job, {f"trainer-{slot}": slot for slot in range(NODES)}, NODES)
    (run := InlineRun(job, backend, NODES)).run()
    model, residuals, last_rounds = matrix(backend.models.initial_weights()), np.zeros((NODES, 1, 11)), [0] * NODES
    for number in range(1, ROUNDS + 1):
        changes, examples, count = [], [], 2 if job.participation and number < ROUNDS else NODES
        for slot in sorted(range(NODES), key=lambda slot: random_draw(job.seed, number, slot))[:count]:
            rows = backend.rows.train(slot)
            waiting, last_rounds[slot] = (
                arriving_rows(len(rows), job.data.arrive, job.seed, slot, last_rounds[slot] + 1, number)[0],
                number,
            )
            if not len(waiting):
                continue
            x, y = (part.numpy() for part in rows.scaled_batch(waiting))
            x = np.c_[x.reshape(len(x), -1), np.ones(len(x))]
            change = residuals[slot] - LR * 2 * (x @ model.T - y.reshape(-1, 1)).T @ x / len(x)
            sent = (
                np.where(abs(change) >= np.sort(abs(change), axis=None)[-KEPT], change.astype(np.float16), 0.0)
                if job.compression
                else change
            )
            residuals[slot] = change - sent
            changes.append(sent)
            examples.append(len(x))
        assert run.closed_rounds[number].examples == sum(examples)
        model = model + (np.average(changes, axis=0, weights=examples) if changes else 0.0)
    assert matrix(run.weights()) == pytest.approx(model, abs=1e-7)


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"by": "importance"}, "participation.by: importance scales an update up"),
        ({"grants": True}, "participation.grants: .* would lose its examples"),
    ],
)
def test_sampling_that_would_count_a_row_twice_or_lose_it_is_refused(keys: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        job_from(JOB | {"participation": {"count": 2, **keys}})
