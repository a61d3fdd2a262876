"""The star's server in a job with a user's strategy."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Delivered, Handle, OpCompleted, OpFailed
from fog_learning.validation.job_reader import job_from
from support.fedavg_steps import ADA, BOB, CYD, command_names, started_server, update

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": {"name": "digits"}}
MINE = {"strategy": {"import": "mine:Mine"}}


def test_the_strategy_does_not_count_an_update_that_is_refused_while_the_round_closes():
    server = started_server(ADA, BOB, CYD)
    server.custom_strategy = True
    server.step(Delivered("ada", update(0, examples=3)), 1.0)
    server.step(Delivered("bob", update(1, examples=4)), 1.0)
    added, _ = commands = server.step(Delivered("cyd", update(2, examples=5)), 1.0)
    assert command_names(commands) == ["accumulate", "mean"]
    server.step(OpFailed(added.tag, "NaN"), 2.0)
    (step,) = server.step(OpCompleted(("mean", 1), {"weights": Handle("mean1")}), 2.0)
    assert (step.op, step.numbers["count"], step.numbers["examples"]) == ("aggregate", 2, 7)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"aggregation": "each"}, "this job has none"),
        ({**MINE, "compression": {"up": "sign"}}, "strategy: compression.up: sign"),
        ({**MINE, "compression": {"up": {"topk": 0.1}, "down": "union"}}, "compression.down: a strategy"),
    ],
)
def test_keys_that_do_not_go_with_a_strategy_are_refused(keys, message):
    with pytest.raises(ConfigError, match=message):
        job_from(JOB | keys)
