"""Round metrics that are NaN or infinite are reported once, and never reach the JSON output."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.control.messages import Heartbeat
from support.stand_ins import CoordinatorWorld, FakeNode


class Diverging(FakeNode):
    """Its workers report `value` as the loss of every round, again in every heartbeat."""

    value = math.nan

    def heartbeat(self, now: float) -> Heartbeat:
        report = super().heartbeat(now)
        workers = []
        for worker in report.workers:
            tasks = tuple(
                replace(
                    task,
                    history=tuple(
                        replace(record, numbers={"accuracy": 0.1, "rated_loss": self.value}) for record in task.history
                    ),
                )
                for task in worker.tasks
            )
            workers.append(replace(worker, tasks=tasks))
        return replace(report, workers=tuple(workers))


def strict(text: str) -> Any:
    """JSON without the NaN and Infinity that Python's reader takes."""

    def refuse(constant: str) -> None:
        raise AssertionError(f"{constant} is not JSON")

    return json.loads(text, parse_constant=refuse)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_non_finite_metric_is_a_problem_of_the_job_and_is_logged_once(value: float):
    root = Diverging("cloud-1", "cloud", "cloud")
    root.value = value
    world = CoordinatorWorld(root, FakeNode("pi-1"), FakeNode("pi-2"))
    world.run(1.0)
    world.submit()
    for _ in range(3):
        world.run(2.0)
        world.train()
    world.run(2.0)
    status = world.status()
    (problem,) = status["problems"]
    assert problem.startswith("rated_loss is not a number")
    assert (
        len([event for event in world.reply_body("job.logs", job="digits")["events"] if problem in event["text"]]) == 1
    )
    assert [entry["accuracy"] for entry in status["history"]] == [0.1] * 3
    assert all("rated_loss" not in entry for entry in strict(json.dumps(status))["history"])
    assert world.core is not None and world.core.on_result(
        world.now, "digits", {"accuracy": 0.1, "rated_loss": value}, "d" * 64
    )
    assert strict(json.dumps(world.reply_body("job.result", job="digits")))["numbers"] == {"accuracy": 0.1}
