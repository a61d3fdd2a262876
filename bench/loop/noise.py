"""One of ten nodes labels at random. Each seed has a cycle on unchanged images, where training can mostly do harm, and then one on shifted ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from fog_common.wire.api.requests import StopJob
from foglearn.demo.retraining_loop import LABELS, ShiftScenario, capturing, demo_data
from foglearn.fleet.local_fleet import LocalFleet

NODES: Final = 10
SEEDS: Final = 10


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    data, models = demo_data(), [f"seed-{seed}" for seed in range(SEEDS)]
    with LocalFleet(folder, NODES, agent_options=capturing(*models)) as fleet, fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, NODES + 1, 300.0)
        for seed, model in enumerate(models):
            (scenario := ShiftScenario(client, data, seed, model)).train_and_serve()
            scenario.start_loop()
            for number, pixels in enumerate((0, scenario.pixels), 1):
                for at, server in enumerate(scenario.servers()):
                    feedback = scenario.stream(server.url, LABELS // NODES, pixels)
                    scenario.label(server.url, [each | {"label": int(scenario.random.integers(10))} if at == seed else each for each in feedback])
                cycle = scenario.cycle(number)
                before, after = ({shift: scenario.accuracy(each, shift) for shift in {0, pixels}} for each in (cycle.parent, cycle.version))
                yield {"data": data.name, "seed": seed, "shift": pixels, "phase": cycle.phase, "before": before, "after": after}
            client.ask(StopJob(scenario.job))
