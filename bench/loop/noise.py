"""Measures whether automatic retraining tolerates one node in ten that supplies random labels.

A cycle trains a new version of a served digit classifier on the labels, and promotes or rejects it. For each seed, one
cycle runs on unchanged images, where training can mostly do harm, and then one on shifted images. Each result has the
cycle's final phase, and the test accuracy of the version `before` it (its parent) and `after` it, by shift in pixels.
A version that would wait for more labels or for a person is dropped, and its phase is given as "undecided".
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from fog_common.wire.api.requests import ControlRollout, ReadLoops, ReadRollout, StopJob
from fog_common.wire.api.retraining import LoopList
from foglearn.demo.retraining_loop import LABELS_PER_CYCLE, ShiftScenario, capture_options, demo_data
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll

NODES: Final = 10
SEEDS: Final = 10


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    data = demo_data()
    models = [f"seed-{seed}" for seed in range(SEEDS)]
    with LocalFleet(folder, NODES, agent_options=capture_options(*models)) as fleet, fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, NODES + 1, 300.0)
        for seed, model in enumerate(models):
            scenario = ShiftScenario(client, data, seed, model)
            scenario.train_and_serve()
            scenario.start_loop()
            for cycle_number, pixels in enumerate((0, scenario.shift_pixels), 1):
                for server_index, server in enumerate(scenario.wait_for_servers()):
                    feedback = scenario.send_images(server.url, LABELS_PER_CYCLE // NODES, pixels)
                    if server_index == seed:  # with each seed, a different node labels at random
                        feedback = [item | {"label": int(scenario.rng.integers(10))} for item in feedback]
                    scenario.send_labels(server.url, feedback)
                is_undecided = _abort_if_undecided(scenario, cycle_number)
                cycle = scenario.wait_for_cycle(cycle_number)
                before, after = (
                    {shift: scenario.accuracy(version, shift) for shift in {0, pixels}}
                    for version in (cycle.parent, cycle.version)
                )
                yield {
                    "data": data.name,
                    "seed": seed,
                    "shift": pixels,
                    "phase": "undecided" if is_undecided else cycle.phase,
                    "before": before,
                    "after": after,
                }
            client.ask(StopJob(scenario.job))


def _abort_if_undecided(scenario: ShiftScenario, cycle_number: int) -> bool:
    """Wait until the cycle has ended or its rollout stalls. Abort it in the second case, and return whether it did."""
    client = scenario.client

    def has_ended_or_stalled(reply: LoopList) -> bool:
        loop = reply.loops[0]
        if len(loop.cycles) < cycle_number:
            return False
        return loop.state == "watching" or (loop.state == "gating" and client.ask(ReadRollout(scenario.job)).stalled)

    if poll(client, ReadLoops(scenario.model), has_ended_or_stalled).loops[0].state != "gating":
        return False
    client.ask(ControlRollout(scenario.job, "abort"))
    return True
