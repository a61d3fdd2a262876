"""How the coordinator reports each source's contribution to a model. Impossible values are left out."""

from __future__ import annotations

import json
import math

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Metrics
from fog_common.telemetry.exposition import render
from fog_common.wire.api.jobs import SourceInfo
from fog_common.wire.api.requests import ReadJob, ReadTop
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import Heartbeat
from fog_common.wire.control.slots import Slots
from fog_coordinator.api.prometheus import MetricsExporter
from support.stand_ins import CoordinatorWorld, FakeNode

VIEWS = {"left": "none", "right": "horizontal_flip", "top": "vertical_flip"}
MEASURED = {"adds/0": 0.12, "share/0": 0.5, "adds/1": 0.003, "share/1": 0.2, "adds/2": -0.01, "share/2": 0.3}


class ContributionReporter(FakeNode):
    """Its workers send `sent` bytes and receive as many. Its root says in some rounds what the sources are worth, and
    who took part.
    """

    sent = 100
    worth: dict[int, Metrics] = {}  # noqa: RUF012 - replaced, never changed
    slots: dict[int, Slots] = {}  # noqa: RUF012

    def heartbeat(self, now: float) -> Heartbeat:
        report = super().heartbeat(now)
        workers = []
        for worker in report.workers:
            tasks = []
            for task in worker.tasks:
                rounds = [
                    replace(
                        each,
                        numbers={**each.numbers, **self.worth.get(each.round, {})},
                        slots=self.slots.get(each.round, Slots.of(0, 1, 2)).bits(),
                    )
                    for each in task.history
                ]
                tasks.append(replace(task, history=tuple(rounds)))
            traffic = BytesByPlane(up=self.sent) if worker.phase == "ready" else BytesByPlane()
            workers.append(replace(worker, tasks=tuple(tasks), sent=traffic, received=traffic))
        return replace(report, workers=tuple(workers))


def world_of(
    worth: dict[int, Metrics], slots: dict[int, Slots] | None = None, rounds: int = 3, **job: object
) -> CoordinatorWorld:
    """A job with three sources after some rounds. `worth` maps a round to its metrics other than the accuracy."""
    root, *pis = [
        ContributionReporter("cloud-1", "cloud", "cloud"),
        *(ContributionReporter(f"pi-{number}") for number in (1, 2, 3)),
    ]
    root.worth, root.slots = worth, slots or {}
    world = CoordinatorWorld(root, *pis)
    world.run(1.0)
    world.submit(**{"method": {"name": "fpl"}, "model": {"name": "cnn"}, "data": {"views": VIEWS}, **job})
    world.run(2.0)
    for _ in range(rounds):
        world.train()
        world.run(2.0)
    assert world.status()["round"] >= rounds
    return world


def test_a_status_says_what_each_source_adds_and_costs():
    world = world_of({2: MEASURED}, {3: Slots.of(0, 2)})
    replica_holder = world.status()["buddies"]["junction"]
    expected = [
        ("left", "pi-1", 0.12, 0.5, True),
        ("right", "pi-2", 0.003, 0.2, False),
        ("top", "pi-3", -0.01, 0.3, True),
    ]
    for source, (name, node, adds, share, present) in zip(
        world.query(ReadJob("digits")).sources, expected, strict=True
    ):
        serves = ("junction",) if node == replica_holder else ()
        assert source == SourceInfo(
            name=name, node=node, round=2, adds=adds, share=share, bytes_ratio=200 / 400, serves=serves, present=present
        )


def test_a_source_that_is_away_keeps_what_was_measured_last():
    world = world_of({1: MEASURED, 3: {"adds/0": 0.2, "adds/2": 0.1}})
    assert [(source["round"], source["adds"]) for source in world.status()["sources"]] == [
        (3, 0.2),
        (1, 0.003),
        (3, 0.1),
    ]


def test_source_contributions_survive_a_coordinator_restart():
    world = world_of({2: MEASURED})
    before = world.status()["sources"]
    world.kill_core()
    world.start_core()
    world.run(2.0)  # received bytes are reported again
    assert before and world.status()["sources"] == before


def test_a_job_that_measures_no_contributions_lists_no_sources():
    assert world_of({}).status()["sources"] == []
    assert world_of({}, method={"name": "fedavg"}, data={}).status()["sources"] == []


def test_sources_without_views_have_the_names_of_their_slots():
    world = world_of({1: MEASURED}, method={"name": "fedavg"}, data={})
    assert [source["name"] for source in world.status()["sources"]] == ["source-0", "source-1", "source-2"]


def test_source_contributions_are_left_out_of_a_results_metrics():
    world = world_of({1: MEASURED, 6: MEASURED}, rounds=6)
    assert world.core is not None
    world.core.on_result(world.now, "digits", {"accuracy": 0.9, **MEASURED}, "d" * 64)
    result = world.reply_body("job.result", job="digits")
    assert [source["adds"] for source in result["status"]["sources"]] == [0.12, 0.003, -0.01]
    assert result["numbers"] == result["status"]["metrics"] == {"accuracy": 0.9}
    assert "adds/" not in json.dumps(result) and "share/" not in json.dumps(result)


def test_top_has_the_source_that_adds_most_and_the_one_that_adds_least():
    (job,) = world_of({1: MEASURED}).query(ReadTop()).jobs
    assert [source.name for source in job.sources] == ["left", "top"]
    (job,) = world_of({1: {"adds/1": 0.1}}).query(ReadTop()).jobs
    assert job.sources == ()


def test_each_source_has_its_gauges():
    world = world_of({1: {"adds/0": 0.12, "share/0": 0.5, "share/1": 0.5}})
    assert world.core is not None
    samples = MetricsExporter(world.core).collect(world.now, connected=True, rejected={})
    assert samples["fog_job_source_adds"] == [(("digits", "left"), 0.12)]
    assert samples["fog_job_source_share"] == [(("digits", "left"), 0.5), (("digits", "right"), 0.5)]


@pytest.mark.parametrize("adds", [math.nan, math.inf, -math.inf, 1e300, -1e300, 1.5])
def test_impossible_contributions_are_reported_as_unknown(adds: float):
    lies = {
        "adds/0": adds,
        "share/0": adds,
        "adds/1": 0.1,
        "share/1": -0.5,
        "adds/7": 0.9,
        f"adds/{'9' * 120}": 0.9,
        "adds/-1": 0.9,
        "adds/x": 0.9,
    }
    world = world_of({1: lies})
    status = world.status()
    known = [(source["name"], source["adds"], source["share"]) for source in status["sources"]]
    assert known == [("left", None, None), ("right", 0.1, None), ("top", None, None)]
    assert status["problems"] == [], "contributions derive from evaluations, whose non-finite metrics are reported"
    assert world.query(ReadTop()).jobs[0].sources == ()
    assert world.core is not None
    samples = MetricsExporter(world.core).collect(world.now, connected=True, rejected={})
    assert samples["fog_job_source_adds"] == [(("digits", "right"), 0.1)] and "fog_job_source_share" not in samples
    assert render(samples)
