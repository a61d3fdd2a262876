"""The example package of strategies on a live fleet, as docs/how-to/write-a-strategy.md says: shipped and installed,
killed, loaded and served.
"""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import foglearn
from e2e.conftest import Fleet
from support.commands import CommandRunner
from support.strategies import (
    PACKAGE,
    as_matrix,
    derived_learner,
    install,
    reference_fedadagrad,
    reference_scaffold,
    weights_of,
)

pytestmark = pytest.mark.slow

SCAFFOLD, FEDADAGRAD = PACKAGE / "scaffold.yaml", PACKAGE / "fedadagrad.yaml"
ROUNDS = 60
"""Enough for the job to outlast the moment of a kill."""


def server_of(status: dict[str, Any]) -> str:
    return next(str(task["node"]) for task in status["tasks"] if task["task"] == "server")


@pytest.mark.parametrize(("file", "shape"), [(SCAFFOLD, (8,)), (FEDADAGRAD, (1, 8, 8))], ids=["scaffold", "fedadagrad"])
def test_a_compressed_job_survives_its_killed_server_and_is_served(tmp_path: Path, file: Path, shape: tuple[int, ...]):
    changes = {"train.rounds": ROUNDS, "compression": {"up": {"quantize": 4}}}
    with Fleet(tmp_path / "fleet", 2) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 3, 300.0)
        api = foglearn.Fleet(client, contextlib.ExitStack())
        undisturbed = api.submit(file, name="calm", changes=changes).wait(timeout=600).result()
        job = api.submit(file, name="killed", changes=changes)
        fleet.in_round(client, "killed", 3)
        for pid in (pids := fleet.workers_of("cloud-1")):
            os.kill(pid, signal.SIGKILL)
        assert pids and job.status().round < ROUNDS
        killed = job.wait(timeout=600).result()
        assert weights_of(killed, tmp_path / "killed").encode() == weights_of(undisturbed, tmp_path / "calm").encode()
        rows = np.random.default_rng(0).normal(size=(3, *shape)).astype(np.float32)
        module = killed.load()
        with CommandRunner(tmp_path, {"FOGLEARN_BROKER": api.address}) as commands:
            exported = commands.run("fogctl model export killed --precision float32 --timeout 60")
            assert exported.returncode == 0, exported.stderr
        api.serve("killed", nodes="agent-1")
        with torch.no_grad():
            expected = module(torch.tensor(rows)).numpy()
        answers = api.infer("killed", rows).outputs.values()
        assert any(each.shape == expected.shape and np.allclose(each, expected, atol=1e-3) for each in answers)


def test_the_server_goes_to_a_node_that_may_run_its_strategy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    install(tmp_path / "site", monkeypatch)
    arguments = {"lr": 0.2, "beta1": 0.5, "tau": 0.01}
    installed = {
        "train.rounds": 4,
        "learner": derived_learner(tmp_path, "Sgd"),
        "strategy": {"name": "fedadagrad", "arguments": arguments},
    }
    with Fleet(tmp_path / "fleet", 2, start_agents=False) as fleet, fleet.client(60.0) as client:
        fleet.start_agent("cloud-1", policy={"modules": {}}, allow_models=["fedadagrad"])
        fleet.start_agent("cloud-2", tier="cloud", site="cloud")
        fleet.start_agent("agent-1")
        fleet.start_agent("agent-2")
        fleet.wait_for_nodes(client, 4, 300.0)
        api = foglearn.Fleet(client, contextlib.ExitStack())
        one = api.submit(SCAFFOLD, name="installed", changes=installed).wait(timeout=300).result()
        other = api.submit(SCAFFOLD, name="shipped", changes={"train.rounds": 4}).wait(timeout=300).result()
        assert [server_of(fleet.finished(client, name)) for name in ("installed", "shipped")] == ["cloud-1", "cloud-2"]
        with pytest.raises(
            foglearn.FogError, match=r"strategy may not run on this node: project scaffold:Scaffold .* is unsigned"
        ):
            api.submit(FEDADAGRAD, changes={"strategy": {"import": "scaffold:Scaffold"}}, unsigned=True).wait(
                timeout=300
            )
        np.testing.assert_allclose(
            as_matrix(weights_of(one, tmp_path / "one")), reference_fedadagrad(2, 4, **arguments), atol=1e-5
        )
        np.testing.assert_allclose(
            as_matrix(weights_of(other, tmp_path / "other")), reference_scaffold(2, [range(2)] * 4), atol=1e-5
        )


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "drained"])
def test_a_server_that_moves_gets_the_project_and_keeps_its_state(tmp_path: Path, end: signal.Signals):
    rounds = 5 * ROUNDS if end == signal.SIGTERM else ROUNDS  # the job goes on while its node is drained
    with Fleet(tmp_path / "fleet", 2, sealed=True) as fleet, fleet.client(60.0) as client:
        fleet.start_agent("cloud-2", tier="cloud", site="cloud")
        fleet.wait_for_nodes(client, 4, 300.0)
        job = foglearn.Fleet(client, contextlib.ExitStack()).submit(SCAFFOLD, changes={"train.rounds": rounds})
        fleet.kill(first := server_of(fleet.in_round(client, "scaffold", 10)), end, 60.0)
        result = job.wait(timeout=600).result()
        assert server_of(fleet.finished(client, "scaffold")) != first
        np.testing.assert_allclose(
            as_matrix(weights_of(result, tmp_path / "out")), reference_scaffold(2, [range(2)] * rounds), atol=1e-3
        )
