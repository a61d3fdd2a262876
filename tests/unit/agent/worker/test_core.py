"""The worker's core by plain calls: a job of the stand-in, whose only task (the server) runs on this node."""

from __future__ import annotations

from types import MappingProxyType
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker import core as rules
from fog_agent.worker import hosting
from fog_agent.worker.checkpoint_queue import RETRY_S
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import AssignSlots, Connect, Effect, LogException, LogMessage, PrepareBackend, Subscribe
from fog_agent.worker.hosting import PreparedJob
from fog_common.bus.base import BrokerConfig, Connected, Disconnected, Received, SubscriptionDenied
from fog_common.errors import OpError
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Compute, Persist
from fog_common.runtime.machine import Peer
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement, WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.inputs import ExampleSummary
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.disk import JobDisk
from fog_testkit.campaigns import chaos
from fog_testkit.standins.integers import StandinBackend

JOB = job_from({**chaos.JOB, "evaluation": {"where": "none"}}, "job")
TRAINER = topics.BROADCAST.format(fleet="main", scope="all", group="j~trainer", sender="node-1", kind="bulk~j")


def table(view: int = 1) -> DesiredJob:
    tasks = (
        Peer("server", "server", -1, "cloud-1", "cloud", "cloud", 1, 1),
        Peer("trainer-0", "trainer", 0, "node-1", "home", "edge", 1, 1, "server"),
    )
    return DesiredJob(
        "j",
        {},
        Placement("j", view, "server", tasks, places={"cloud-1": ("cloud", "cloud"), "node-1": ("home", "edge")}),
    )


def placed(live: bool) -> DesiredJob:
    """A table whose tasks are live, or not yet."""
    before = table(2 if live else 1)
    tasks = tuple(replace(peer, incarnation=int(live)) for peer in before.placement.tasks)
    return replace(before, placement=replace(before.placement, tasks=tasks))


def worker(node: str = "cloud-1", **more: Any) -> WorkerCore:
    site, tier = ("cloud", "cloud") if node == "cloud-1" else ("home", "edge")
    return WorkerCore(WorkerSetup(node, site, tier, "main", BrokerConfig(username=node), "", "j", 1, **more), 0.0)


def prepared() -> PreparedJob:
    backend, disk = StandinBackend(JOB, {"trainer-0": 0}, 1), JobDisk({}, [])
    return PreparedJob(JOB, backend, disk=disk, checkpoint_index=disk.load(), speed_gauges={"flops_per_second": 5.0})


def ready(node: str = "cloud-1", **more: Any) -> WorkerCore:
    core = worker(node, **more)
    core.on_assign(0.0, table())
    core.on_prepared(0.0, prepared())
    core.on_bus(0.0, Connected())
    return core


def of_type(effects: list[Effect], kind: type) -> list[Any]:
    return [effect for effect in effects if isinstance(effect, kind)]


def run_ops(core: WorkerCore, now: float) -> list[Effect]:
    """All ops at once, each one second long; the effects that are no ops."""
    backend, others = StandinBackend(JOB, {"trainer-0": 0}, 1), []
    while effects := core.take():
        for effect in effects:
            if not isinstance(effect, Compute):
                others.append(effect)
                continue
            assert core.host is not None
            core.on_op_completed(now, effect, *hosting.run_op(core.host, JOB, backend, effect), 1.0)
    return others


def report(core: WorkerCore, now: float) -> WorkerState:
    """The next report, which is due by now."""
    core.on_timer(now)
    (state,) = of_type(core.take(), StateReport)
    return state.state


# -- phases --------------------------------------------------------------------------------


def test_a_worker_passes_through_its_phases_from_starting_to_ready():
    core = worker()
    assert report(core, 0.0).phase == "starting"
    core.on_assign(1.0, table())
    assert core.take() == [PrepareBackend(table())]
    assert core.phase == "preparing"
    core.on_prepared(2.0, prepared())
    assert core.phase == "connecting"
    effects = core.take()
    assert isinstance(effects[0], Connect) and effects[1] == AssignSlots(table())
    core.on_bus(3.0, Connected())
    state = report(core, 3.0)
    assert (state.phase, state.view, state.gauges["flops_per_second"]) == ("ready", 1, 5.0)
    assert [task.task for task in state.tasks] == ["server"]


class BackendWithData(StandinBackend):
    """A backend with rows of two columns."""

    examples = ExampleSummary((2,), ("a", "b"))
    classes = ClassSet(2, 2)
    notes = MappingProxyType({0: ("the label is a guess",)})


def test_example_summary_and_notes_are_reported_only_until_the_tasks_are_live():
    """Every heartbeat repeats a report, and there may be thousands of columns."""
    core = worker()
    core.on_assign(0.0, placed(live=False))
    core.on_prepared(0.0, replace(prepared(), backend=BackendWithData(JOB, {"trainer-0": 0}, 1)))
    for now in (2.0, 4.0):
        state = report(core, now)
        assert (state.examples, state.classes) == (
            BackendWithData.examples,
            ClassSet(2, 2, notes=("the label is a guess",)),
        )
    core.on_assign(5.0, placed(live=True))
    state = report(core, 6.0)
    assert (state.examples, state.classes) == (None, ClassSet(2, 2))


def test_a_worker_says_why_it_does_not_reach_the_broker():
    core = worker()
    core.on_assign(0.0, table())
    core.on_prepared(0.0, prepared())
    assert report(core, 2.0).problems == ()
    core.on_bus(3.0, Disconnected("127.0.0.1:1883 refuses 'pi-1-j-1': Server busy"))
    state = report(core, 3.0)
    assert (state.phase, state.problems) == (
        "connecting",
        ("no connection to the broker: 127.0.0.1:1883 refuses 'pi-1-j-1': Server busy",),
    )
    core.on_bus(4.0, Connected())
    assert report(core, 4.0).problems == ()


def test_an_assignment_during_the_preflight_replaces_the_earlier_one():
    core = worker()
    core.on_assign(0.0, table(1))
    core.on_assign(0.5, table(2))
    assert core.take() == [PrepareBackend(table(1))]
    core.on_prepared(1.0, prepared())
    assert core.host is not None
    assert core.host.view == 2


def test_a_failed_preflight_is_reported_at_once_and_retried_with_the_next_assignment():
    core = worker()
    report(core, 0.0)
    core.on_assign(0.0, table())
    core.take()
    core.on_prepare_failed(0.0, ("no data here",))
    assert core.next_timer() == rules.MIN_REPORT_INTERVAL_S
    core.on_timer(rules.MIN_REPORT_INTERVAL_S)
    (reported,) = core.take()
    assert isinstance(reported, StateReport)
    assert reported.urgent
    assert (reported.state.phase, reported.state.problems) == ("refused", ("no data here",))
    core.on_assign(5.0, table(2))
    assert core.take() == [PrepareBackend(table(2))]
    core.on_prepared(6.0, prepared())
    assert (core.phase, core.problems) == ("connecting", ())


def test_a_job_with_an_unknown_method_is_refused():
    core = worker()
    core.on_assign(0.0, table())
    backend = StandinBackend(JOB, {}, 1)
    unfit = job_from({**chaos.JOB, "method": {"name": "fedavg"}, "evaluation": {"where": "none"}}, "job")
    unfit.method["name"] = "astrology"
    core.on_prepared(0.0, PreparedJob(unfit, backend, disk=JobDisk({}, []), checkpoint_index=CheckpointIndex()))
    assert core.phase == "refused"
    assert "astrology" in core.problems[0]


def test_a_checkpoint_of_another_version_is_refused_without_ending_the_worker():
    core = worker()
    core.on_assign(0.0, table())
    backend, index = StandinBackend(JOB, {}, 1), CheckpointIndex()
    index.add(
        CheckpointRecord(
            "server", "server", 5, 1.0, msgspec.msgpack.encode({"lived": "elsewhere"}), b"\x90", b"\x90", ()
        ),
        replica=False,
    )
    core.on_prepared(0.0, PreparedJob(JOB, backend, disk=JobDisk({}, []), checkpoint_index=index))
    assert core.phase == "refused"
    assert "the checkpoint of server on this node comes from another version of foglearn" in core.problems[0]


def test_an_event_in_the_wrong_phase_raises():
    with pytest.raises(KeyError):
        worker().on_prepare_failed(0.0, ("nothing was asked",))


def test_an_op_that_the_method_does_not_name_fails_even_where_the_backend_knows_it():
    host = ready().host
    assert host is not None
    gossip = JobFile("j", {"name": "gossip"}, JOB.model)
    with pytest.raises(OpError, match="combine: method gossip names no op 'combine', only init, train"):
        hosting.run_op(host, gossip, StandinBackend(JOB, {}, 1), Compute(1, "server", 1, "tag", "combine", {}, {}, {}))


# -- reports -------------------------------------------------------------------------------


def test_reports_come_every_two_seconds_and_urgent_ones_sooner():
    core = ready()
    run_ops(core, 0.0)
    report(core, 1.0)
    run_ops(core, 1.0)
    while core.next_timer() < 1.0 + rules.REPORT_INTERVAL_S:  # the host's own timers
        core.on_timer(core.next_timer())
        assert not of_type(run_ops(core, 1.0), StateReport)
    core.on_bus(1.5, SubscriptionDenied((TRAINER,)))
    assert core.next_timer() <= 1.5
    core.on_timer(1.5)
    (reported,) = of_type(core.take(), StateReport)
    assert reported.urgent


def test_the_last_report_comes_with_the_stop():
    core = ready()
    report(core, 0.0)
    core.on_stop(0.01)
    assert [state.state.phase for state in of_type(core.take(), StateReport)] == ["ready"]


def test_op_time_is_counted_by_op_and_role_unless_metrics_are_off():
    core, silent = ready(), ready(metrics=False)
    for each in (core, silent):
        run_ops(each, 1.0)
    reported = report(core, 1.0)
    assert (
        reported.counters["op_seconds"]
        == reported.counters["role_server_seconds"]
        == reported.counters["op_init_seconds"]
        > 0
    )
    assert reported.gauges["ops_queued"] == 0.0
    assert (report(silent, 1.0).counters, silent.setup.metrics) == ({}, False)


# -- the disk ------------------------------------------------------------------------------


def test_a_checkpoint_write_is_retried_until_the_disk_has_space():
    core = ready()
    (persist,) = of_type(run_ops(core, 0.0), Persist)
    report(core, 0.0)
    core.on_checkpoint_write_failed(1.0, "No space left on device")
    state = report(core, 1.0)
    assert state.problems == (
        "cannot write a checkpoint: No space left on device; free some space, and the job will continue",
    )
    assert (state.waited_s, state.retry_s) == (0.0, RETRY_S)
    core.on_timer(1.0 + RETRY_S)
    assert of_type(core.take(), Persist) == [persist]
    core.on_checkpoint_write_failed(3.0, "No space left on device")
    state = report(core, 4.0)
    assert (state.waited_s, state.retry_s) == (3.0, 1.0)
    core.on_timer(5.0)
    assert of_type(core.take(), Persist) == [persist]
    assert not state.made_progress
    core.on_checkpoint_written(5.0, persist, 0.25)
    state = report(core, 7.0)
    assert state.made_progress, "a new checkpoint counts as progress"
    assert (state.problems, state.waited_s, state.retry_s) == ((), None, None)
    assert (state.counters["saves"], state.counters["save_seconds"]) == (1, 0.25)
    assert state.tasks[0].checkpoint_labels == (persist.record.label,)


def test_a_rewritten_checkpoint_does_not_count_as_progress():
    """Otherwise a job whose tasks go back and crash, again and again, would have new workers for ever."""
    core = ready()
    (persist,) = of_type(run_ops(core, 0.0), Persist)
    core.on_checkpoint_written(0.0, replace(persist, is_rewrite=True), 0.25)
    assert not report(core, 1.0).made_progress


# -- the bus -------------------------------------------------------------------------------


def test_a_denied_subscription_is_a_problem_until_the_next_connection():
    core = ready("node-1")
    reported = of_type(core.take(), Subscribe)
    assert any("j~trainer" in filter_ for subscription in reported for filter_ in subscription.filters)
    core.on_bus(1.0, SubscriptionDenied((TRAINER,)))
    assert report(core, 1.0).problems == (
        f"the broker refuses user 'node-1' the subscription {TRAINER}; correct its access list",
    )
    core.on_bus(2.0, Disconnected("the broker is gone"))
    core.on_bus(3.0, Connected())
    assert report(core, 3.0).problems == ()


def test_a_worker_subscribes_only_to_nodes_that_may_broadcast_to_its_tasks():
    """The broker then forwards no broadcast of any other node, which saves traffic."""
    (subscription,) = of_type(ready("node-1").take(), Subscribe)
    assert sorted(subscription.filters) == [
        f"fog/v1/main/cast/{scope}/j~trainer/cloud-1/bulk~j" for scope in ("all", "home")
    ]
    assert of_type(ready("cloud-1").take(), Subscribe) == [], "nobody broadcasts to a server"


def test_an_exception_in_one_frame_does_not_end_the_worker_or_fill_the_log(monkeypatch: pytest.MonkeyPatch):
    core = ready("node-1")
    core.take()
    assert core.host is not None

    def broken(*_: object) -> None:
        raise RuntimeError("a fault of ours")

    with monkeypatch.context() as patch:
        patch.setattr(core.host, "on_frame", broken)
        for _ in range(100):
            core.on_bus(0.0, Received(TRAINER, b"123"))
    assert len(of_type(core.take(), LogException)) == 7
    core.on_bus(0.0, Received(TRAINER, b"123"))
    assert core.phase == "ready"
    assert report(core, 2.0).counters["rejected_fault_total"] == 100


def test_received_bytes_are_counted_by_plane_and_tier():
    down = topics.CROSS_SITE.format(fleet="main", site="home", node="node-1", sender="cloud-1", kind="bulk~j")
    up = topics.CROSS_SITE.format(fleet="main", site="cloud", node="cloud-1", sender="node-1", kind="bulk~j")
    edge, cloud = ready("node-1"), ready("cloud-1")
    edge.on_bus(0.0, Received(down, b"12345"))
    edge.on_bus(0.0, Received(TRAINER, b"123"))
    edge.on_bus(0.0, Received("weather/today", b"rain"))
    cloud.on_bus(0.0, Received(up, b"1234567"))
    assert edge.received == {"up": 0, "down": 5, "d2d": 0, "cast": 3}
    assert cloud.received == {"up": 7, "down": 0, "d2d": 0, "cast": 0}
    assert sum(value for name, value in report(edge, 0.0).counters.items() if name.startswith("rejected_")) >= 1


def test_the_brokers_payload_limit_bounds_the_chunk_size():
    core = worker()
    core.on_assign(0.0, table())
    core.on_prepared(0.0, prepared())
    core.on_bus(0.0, Connected(max_payload=4000))
    assert core.host is not None
    assert core.host.endpoint.limits.chunk_bytes == 4000


def test_the_log_names_a_node_whose_frames_are_refused():
    core = ready()
    core.take()
    for _ in range(16):
        core.on_bus(
            2.0,
            Received(
                topics.CROSS_SITE.format(fleet="main", site="cloud", node="cloud-1", sender="eve", kind="bulk~j"),
                b"nonsense",
            ),
        )
    reported = [note.text for note in of_type(core.take(), LogMessage)]
    assert reported == [f"frames are refused node=eve last=malformed so_far={count}" for count in (8, 16)]


@pytest.mark.parametrize(("withhold", "reported"), [((), {0: (3, 4)}), (("class_counts",), {})])
def test_class_counts_of_local_slots_are_reported_unless_withheld(withhold: tuple[str, ...], reported: dict[int, Any]):
    class Counting(StandinBackend):
        examples = ExampleSummary(
            (2,), class_counts={1: (5, 6)}, other_datasets=(ExampleSummary((3,), class_counts={0: (3, 4)}),)
        )

    core = worker("node-1", withhold=withhold)
    core.on_assign(0.0, placed(live=False))
    core.on_prepared(0.0, replace(prepared(), backend=Counting(JOB, {"trainer-0": 0}, 1)))
    assert report(core, 2.0).examples == ExampleSummary(
        (2,), class_counts=reported, other_datasets=(ExampleSummary((3,)),)
    )
