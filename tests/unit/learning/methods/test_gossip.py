"""Tests of gossip in random schedules. The ops work on plain numbers that show whose training a model holds."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    Peer,
    RunOp,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import refs_in
from fog_common.wire.control.slots import Slots
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation, JobFile, Stragglers, Train
from fog_learning.methods.gossip.messages import ModelReply, ModelRequest, RoundReport, SyncAnnouncement, SyncResult
from fog_learning.methods.gossip.observer import MAX_EVALUATION_LAG, Observer
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.protocols.consensus.graphs import components, edges_of, remove_edges, ring_graph
from fog_learning.protocols.consensus.member import ConsensusShare
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, SLOTS, examples, expected_fedavg_parameter, expected_shares
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule, TaskHost


def job(rounds: int = 3, evaluation: Evaluation = Evaluation(), **method: Any) -> JobFile:
    return JobFile(
        "test", {"name": "gossip", **method}, {"name": "mlp"}, train=Train(rounds=rounds), evaluation=evaluation
    )


def _first(task: str, inputs: Any, numbers: Any) -> Any:
    """Shares that add up to 1 from the start: every mean of them does, too."""
    return {"weights": [0.0, *[1 / SLOTS] * SLOTS]}, {"examples": examples(numbers.get("slot", 0))}


SHARES = {**OPS, "init": _first}


class MassOracle:
    """The state of all peers in each exchange: y_i, and x_i = y_i w_i."""

    def __init__(self) -> None:
        self.before: dict[Any, dict[str, tuple[float, np.ndarray[Any, Any]]]] = {}
        """Exchange -> peer -> (y_i, x_i with the round's training in it)."""
        self.after: dict[Any, dict[str, np.ndarray[Any, Any]]] = {}
        """Exchange -> peer -> w_i."""
        self.slots_by_exchange: dict[Any, list[int]] = {}
        """Exchange -> slots of its peers."""

    def watch(self, schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        def value(ref: Any) -> np.ndarray[Any, Any]:
            return np.array(schedule.contents[schedule._blob(host, ref).digest])

        for command in commands:
            if isinstance(command, RunOp) and command.op == "pair":
                assert isinstance(host.machine, GossipPeer)
                n, old = examples(host.peer.slot), value(command.refs["before"])
                y = n / float(command.numbers["gain"])
                self.before.setdefault(command.tag[1:], {})[host.peer.task] = (
                    y,
                    y * old + n * (value(command.refs["weights"]) - old),
                )
                self.slots_by_exchange[command.tag[1:]] = [peer.slot for peer in host.machine.peers.values()]
        if isinstance(event, OpCompleted) and event.tag[0] == "settled":
            self.after.setdefault(event.tag[1:], {})[host.peer.task] = value(event.refs["weights"])

    def check(self) -> None:
        """The sum of all y is that of all n, and an exchange leaves the sum of all x as it is."""
        complete = [
            each for each, slots in self.slots_by_exchange.items() if len(self.after.get(each, ())) == len(slots)
        ]
        assert complete, "no exchange of all peers ended: the test shows nothing"
        for each in complete:
            before, after = self.before[each], self.after[each]
            assert sum(y for y, _ in before.values()) == pytest.approx(
                sum(examples(slot) for slot in self.slots_by_exchange[each])
            )
            assert sum(y * after[name] for name, (y, _) in before.items()) == pytest.approx(
                sum(x for _, x in before.values()), abs=1e-9
            )


def run(
    peers: int, spec: JobFile, seed: int = 0, faults: FaultRates = FaultRates(), watch: Any = lambda *_: None
) -> tuple[RandomSchedule, Finish]:
    schedule = RandomSchedule(spec, peers, SHARES, seed, faults, watch)
    return schedule, schedule.run()


def weights_of(schedule: RandomSchedule, finish: Finish) -> list[float]:
    assert not finish.why, finish.why
    value: list[float] = schedule.contents[finish.refs["weights"].digest]  # type: ignore[union-attr]
    return value


def observer(schedule: RandomSchedule) -> Observer:
    machine = schedule.hosts["observer"].machine
    assert isinstance(machine, Observer)
    return machine


@pytest.mark.parametrize("seed", tiered_cases(range(10), 3, 3))
def test_one_iteration_on_a_full_graph_equals_federated_averaging(seed: int):
    """All Metropolis weights of a full graph are 1/n: one turn gives everybody the mean."""
    schedule, finish = run(5, job(consensus={"graph": "full", "turns": 1}), seed)
    weights = weights_of(schedule, finish)
    assert weights[0] == pytest.approx(expected_fedavg_parameter(3, 5), rel=1e-9)
    assert weights[1:] == pytest.approx(expected_shares(range(5)), abs=1e-9)
    history = schedule.hosts["observer"].history
    assert [record.round for record in history] == [1, 2, 3]
    assert all(record.numbers["consensus_error"] < 1e-9 for record in history)


@pytest.mark.parametrize("seed", tiered_cases(range(10), 3, 3))
def test_few_iterations_on_a_ring_leave_a_measured_disagreement(seed: int):
    schedule, finish = run(6, job(consensus={"graph": "ring", "turns": 2}), seed)
    weights = weights_of(schedule, finish)
    assert sum(weights[1:]) == pytest.approx(1.0)
    error = schedule.hosts["observer"].history[-1].numbers["consensus_error"]
    assert error > 0.01
    assert abs(weights[0] - expected_fedavg_parameter(3, 6)) < 1.0


@pytest.mark.parametrize("seed", tiered_cases(range(80), 6, 20))
def test_the_job_finishes_despite_crashes_and_every_model_is_a_weighted_mean(seed: int):
    faults = FaultRates(
        duplicate=0.2, lost_timer=0.1, crashes=6, leaves=seed % 3, absent=("peer-3",) if seed % 2 else ()
    )
    graph = ["ring", "full", "small_world"][seed % 3]
    oracle = MassOracle()
    schedule, finish = run(5, job(consensus={"graph": graph, "turns": 2}), seed, faults, oracle.watch)
    assert sum(weights_of(schedule, finish)[1:]) == pytest.approx(1.0)
    oracle.check()
    assert [record.round for record in schedule.hosts["observer"].history] == [1, 2, 3]


@pytest.mark.thorough
def test_a_newcomer_adopts_the_model_of_a_running_peer():
    started: list[Any] = []

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        if host.peer.task == "peer-3":
            started.extend(
                (command, host.machine) for command in commands if isinstance(command, RunOp) and command.op == "train"
            )

    late = 0
    for seed in range(12):
        started.clear()
        schedule, finish = run(
            4, job(rounds=12, consensus={"graph": "full"}), seed, FaultRates(absent=("peer-3",)), watch
        )
        assert sum(weights_of(schedule, finish)[1:]) == pytest.approx(1.0)
        if started and started[0][0].numbers["round"] > 1:
            late += 1
            machine = started[0][1]
            assert isinstance(machine, GossipPeer)
            assert not machine.is_newcomer
    assert late, "it never came late: the test shows nothing"


def test_a_single_peer_trains_without_waiting():
    schedule, finish = run(1, job())
    assert weights_of(schedule, finish)[0] == pytest.approx(expected_fedavg_parameter(3, 1))


def test_without_evaluation_the_result_is_still_handed_out():
    schedule, finish = run(3, job(evaluation=Evaluation(where="none")))
    assert "accuracy" not in finish.numbers
    assert len(weights_of(schedule, finish)) == 1 + SLOTS


def test_a_peer_that_cannot_go_on_ends_the_job_with_its_reason():
    def train(task: str, inputs: Any, numbers: Any) -> Any:
        if task == "peer-1" and numbers["round"] == 2:
            raise OpError("training diverged")
        return OPS["train"](task, inputs, numbers)

    finish = RandomSchedule(job(), 3, {**OPS, "train": train}, 0).run()
    assert finish.why == "peer-1 cannot continue: training failed in round 2: training diverged"


def test_gossip_refuses_the_stragglers_section():
    with pytest.raises(ConfigError, match="stragglers"):
        resolve_method(JobFile("x", {"name": "gossip"}, {"name": "mlp"}, stragglers=Stragglers(quorum=0.5)))


def test_reports_that_come_in_any_order_after_an_outage_each_count_in_their_round():
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(2))
    observer = Observer(round_log=RoundLog(9, Evaluation(where="none")), seed=0)
    observer.step(Started(peers), 0.0)
    for number in (3, 1, 2):
        observer.step(Delivered("peer-0", RoundReport(number, 10, Slots.of(0), {"loss": 1.0})), 1.0)
    assert observer.round == 0
    reports = [RoundReport(number, 10, Slots.of(1), {"loss": 1.0}) for number in (4, 1, 3, 2)]
    commands = [command for report in reports for command in observer.step(Delivered("peer-1", report), 2.0)]
    assert [
        (command.record.round, command.record.updates) for command in commands if isinstance(command, CloseRound)
    ] == [(1, 2), (2, 2), (3, 2)]
    observer.step(Left(peers[1]), 3.0)
    observer.step(Joined(peers[1]), 3.0)  # its fourth round is known already, and will not be reported again
    observer.step(Delivered("peer-0", RoundReport(6, 0, Slots(), {}, first_skipped_round=4)), 4.0)
    assert observer.round == 4
    observer.step(Delivered("peer-1", RoundReport(5, 10, Slots.of(1), {"loss": 1.0})), 5.0)
    assert observer.round == 5


def test_a_long_outage_does_not_fill_the_observers_state():
    """Its checkpoint goes to the replica holder in one message, which has at most 255 blobs."""
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(2))
    observer = Observer(round_log=RoundLog(2000, Evaluation(where="none")), seed=0)
    observer.step(Started(peers), 0.0)
    rounds: list[Command] = []
    for number in range(300, 0, -1):
        for i in range(2):
            report = RoundReport(number, 10, Slots.of(i), {"loss": 1.0}, Blob(f"{i}-{number}", 64))
            rounds += observer.step(Delivered(f"peer-{i}", report), 1.0)
            assert len(list(refs_in(observer))) <= 140
    closed = [command.record for command in rounds if isinstance(command, CloseRound)]
    assert observer.round == 300 and all(record.updates == 2 for record in closed)
    measured = [command for command in rounds if isinstance(command, RunOp)]
    assert len(measured) == 65 and all(
        len(command.refs) == 2 for command in measured
    )  # never the distance between some of the peers


@pytest.mark.parametrize("peers", [4, 16])
def test_the_messages_of_a_sync_grow_only_linearly_with_the_peers(peers: int):
    schedule, _ = run(peers, job(rounds=1, consensus={"graph": "ring", "turns": 1, "stall_s": 1e4}))
    assert schedule.sent["SyncAnnouncement"] == schedule.sent["SyncResult"] == peers - 1


def test_a_peer_whose_link_to_the_leader_is_dead_broadcasts_its_announcement():
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(2))
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[1])
    peer.step(Started(peers), 0.0)
    send, timer = peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 0.0)
    assert isinstance(send, Send) and send.to == "peer-0" and isinstance(timer, SetTimer)
    assert peer.step(TimerFired(), timer.when) == [Broadcast("peer", send.message, latest=True)]


@pytest.mark.parametrize(
    ("sender", "change"),
    [("peer-2", {}), ("peer-0", {"sync_number": 2}), ("peer-0", {"membership_id": 1}), ("peer-0", {"examples": (1,)})],
)
def test_only_the_leaders_result_of_the_current_sync_counts_and_only_once(sender: str, change: dict[str, Any]):
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(3))
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[1])
    assert isinstance(peer, GossipPeer)
    peer.step(Started(peers), 0.0)
    peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 0.0)
    result = SyncResult(peer.membership_id, 1, 1, (1, 1, 1))
    assert peer.step(Delivered(sender, replace(result, **change)), 1.0) == []
    (train,) = peer.step(Delivered("peer-0", result), 1.0)
    assert isinstance(train, RunOp) and train.op == "train"
    assert peer.step(Delivered("peer-0", result), 1.0) == []


def test_a_peer_that_was_presumed_lost_synchronises_with_the_others_again():
    """Only its neighbours were told; it was in the middle of an exchange, and would wait for them as they for it."""
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(2))
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[0])
    assert isinstance(peer, GossipPeer)
    peer.step(Started(peers), 0.0)
    peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 0.0)
    peer.step(Delivered("peer-1", SyncAnnouncement(peer.membership_id, 1, True, 1)), 0.0)
    peer.step(
        OpCompleted(("trained", peer.training_count), {"weights": Handle("x")}, {"examples": 1.0, "loss": 1.0}), 1.0
    )
    assert peer.phase == "mixing"
    assert peer.step(Delivered("peer-1", SyncAnnouncement(peer.membership_id, 1, True, 1)), 1.0) == []  # a copy
    commands = peer.step(Delivered("peer-1", SyncAnnouncement(peer.membership_id, 1, False, 2)), 2.0)
    assert Broadcast("peer", SyncAnnouncement(peer.membership_id, 1, True, 2), latest=True) in commands
    assert peer.phase == "mixing"  # both are here: it goes on from the same input
    assert peer.unmixed_weights == Handle("x")


def test_peers_follow_the_latest_sync_number_without_starting_a_new_sync():
    """If each peer answered a new sync with another one, they would never stop. If a peer counted an announcement of an
    older sync, it would wait for ever.
    """
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1) for i in range(3))
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[0])
    assert isinstance(peer, GossipPeer)
    peer.step(Started(peers), 0.0)
    peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 0.0)
    commands = peer.step(Delivered("peer-1", SyncAnnouncement(peer.membership_id, 1, True, 7)), 1.0)
    assert [command.message.sync_number for command in commands if isinstance(command, Broadcast)] == [7]
    assert peer.step(Delivered("peer-2", SyncAnnouncement(peer.membership_id, 1, True, 6)), 1.0) == []
    assert peer.phase == "meeting"
    peer.step(Delivered("peer-2", SyncAnnouncement(peer.membership_id, 1, True, 7)), 1.0)
    assert peer.phase == "training"


def test_a_peer_weighs_no_more_than_its_rows_whatever_it_claims():
    peers = tuple(
        Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1, since=1, examples=10) for i in range(2)
    )
    method, plan = resolve_method(job())

    def gain(claimed: int) -> float:
        peer = method.build(job(), plan, peers[0])
        assert isinstance(peer, GossipPeer)
        peer.step(Started(peers), 0.0)
        peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 10.0}), 0.0)
        peer.step(Delivered("peer-1", SyncAnnouncement(peer.membership_id, 1, True, 1, examples=claimed)), 0.0)
        commands = peer.step(
            OpCompleted(("trained", peer.training_count), {"weights": Handle("x")}, {"examples": 10.0, "loss": 1.0}),
            1.0,
        )
        (pair,) = [command for command in commands if isinstance(command, RunOp) and command.op == "pair"]
        peer.step(OpCompleted(pair.tag, {"value": Handle("y"), "sent": Handle("s")}), 1.0)
        assert (
            peer.step(Delivered("peer-1", ConsensusShare(peer.consensus.epoch, 0, Blob("c" * 64, 8), 2.0)), 1.0) == []
        ), "all begin with 1"
        assert (
            peer.step(Delivered("peer-1", ConsensusShare(peer.consensus.epoch, 0, Blob("c" * 64, 8), 1.0)), 1.0) != []
        )
        return float(pair.numbers["gain"])

    assert gain(10**9) == gain(10) == 1.0


def test_a_peer_that_is_asked_for_its_model_before_it_has_one_answers_later():
    peers = (Peer("peer-0", "peer", 0, "n0", "s", "edge", incarnation=1, since=1),)
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[0])
    peer.step(Started(peers), 0.0)
    assert peer.step(Delivered("observer", ModelRequest(1)), 0.0) == []
    assert Send("observer", ModelReply(1, Handle("w"), 0, 1)) in peer.step(
        OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 1.0
    )


# -- links that carry nothing ----------------------------------------------------------------


def gossipers(schedule: RandomSchedule) -> list[GossipPeer]:
    return [host.machine for host in schedule.hosts.values() if isinstance(host.machine, GossipPeer)]


def run_with_dead_links(schedule: RandomSchedule, *pairs: set[str]) -> Finish:
    """Run while no share crosses between these, in either direction."""
    while (finish := schedule.hosts["observer"].finished) is None:
        schedule.take_action()
        schedule.action_count += 1
        assert schedule.action_count < 100_000, schedule.describe()
        schedule.messages = [
            x for x in schedule.messages if not (isinstance(x.message, ConsensusShare) and {x.sender, x.to} in pairs)
        ]
    return finish


@pytest.mark.parametrize("seed", tiered_cases(range(15), 4, 5))
@pytest.mark.parametrize("graph", ["ring", "full"])
def test_a_dead_link_is_left_out_and_the_round_restarts(graph: str, seed: int):
    spec = job(
        rounds=4, consensus={"graph": graph, "turns": 2, "stall_s": 100.0}
    )  # longer than any message of a schedule takes
    schedule = RandomSchedule(spec, 5, SHARES, seed, FaultRates(duplicate=0.2, lost_timer=0.1))
    finish = run_with_dead_links(schedule, {"peer-1", "peer-2"})
    assert sum(weights_of(schedule, finish)[1:]) == pytest.approx(1.0)
    assert [record.round for record in schedule.hosts["observer"].history] == [1, 2, 3, 4]
    assert schedule.measured["broken_links"] >= 1
    for peer in gossipers(schedule):
        assert {tuple(end[0] for end in cut) for cut in peer.dead_links} == {("peer-1", "peer-2")}
        assert peer.membership_id == gossipers(schedule)[0].membership_id
    assert schedule.measured["broken_links"] <= 2


@pytest.mark.parametrize("seed", tiered_cases(range(20), 3, 8))
def test_the_job_finishes_despite_dead_links_and_crashes(seed: int):
    spec = job(rounds=4, consensus={"graph": ["ring", "full"][seed % 2], "turns": 2, "stall_s": 5.0})
    oracle = MassOracle()
    schedule = RandomSchedule(
        spec, 5, SHARES, seed, FaultRates(duplicate=0.2, lost_timer=0.1, crashes=4, leaves=seed % 2), oracle.watch
    )
    finish = run_with_dead_links(schedule, {"peer-0", "peer-1"}, {"peer-2", "peer-3"})
    assert sum(weights_of(schedule, finish)[1:]) == pytest.approx(1.0)
    oracle.check()


def test_two_peers_with_a_dead_link_train_alone_and_report_their_disagreement():
    schedule = RandomSchedule(
        job(rounds=3, consensus={"graph": "full", "turns": 1, "stall_s": 5.0}), 2, OPS, 0, FaultRates(duplicate=0.0)
    )
    run_with_dead_links(schedule, {"peer-0", "peer-1"})
    history = schedule.hosts["observer"].history
    assert [record.round for record in history] == [1, 2, 3]
    assert history[-1].numbers["consensus_error"] > 0.1


def test_a_neighbour_that_trains_for_long_is_no_dead_link():
    schedule = RandomSchedule(
        job(rounds=2, consensus={"graph": "ring", "turns": 2, "stall_s": 5.0}), 4, SHARES, 3, FaultRates(duplicate=0.0)
    )
    slow = schedule.hosts["peer-2"]
    while schedule.now < 100.0:
        held = [each for each in slow.ops if each.op == "train"]
        for each in held:
            slow.ops.remove(each)
        schedule.take_action()
        slow.ops.extendleft(reversed(held))
    assert schedule.sent["SilentNeighbours"] >= 2, "nobody asked: the test shows nothing"
    finish = schedule.run()
    assert "broken_links" not in schedule.measured
    assert sum(weights_of(schedule, finish)[1:]) == pytest.approx(1.0)


def test_a_dead_link_is_retried_when_one_of_its_peers_restarts():
    old, other = ("peer-0", 1, 1), ("peer-1", 1, 2)
    peers = tuple(Peer(f"peer-{i}", "peer", i, f"n{i}", "s", "edge", incarnation=1 + i, since=1) for i in range(2))
    method, plan = resolve_method(job())
    peer = method.build(job(), plan, peers[0])
    assert isinstance(peer, GossipPeer)
    peer.step(Started(peers), 0.0)
    peer.step(OpCompleted(("init",), {"weights": Handle("w")}, {"examples": 1.0}), 0.0)
    before = peer.membership_id
    peer.step(Delivered("peer-1", SyncAnnouncement(0, 1, True, 1, ((old, other),))), 0.0)
    assert peer.dead_links == [(old, other)]
    assert peer.membership_id != before
    peer.step(Joined(Peer("peer-1", "peer", 1, "n1", "s", "edge", incarnation=5, since=2)), 1.0)
    assert peer.dead_links == []


def test_a_mixing_peer_reports_what_it_waits_for_and_until_when():
    schedule = RandomSchedule(
        job(consensus={"graph": "ring", "turns": 2, "stall_s": 5.0}), 4, OPS, 3, FaultRates(duplicate=0.0)
    )
    while not any(peer.phase == "mixing" and peer.consensus.missing_neighbours() for peer in gossipers(schedule)):
        schedule.take_action()
    waiting = next(
        peer.waiting(0.0)
        for peer in gossipers(schedule)
        if peer.phase == "mixing" and peer.consensus.missing_neighbours()
    )
    assert waiting is not None
    assert waiting.what == "neighbours (turn 1 of 2)"
    assert waiting.until is not None


@pytest.mark.parametrize(
    ("n", "cut", "left"), [(4, {(0, 1)}, {(1, 2), (2, 3), (0, 3)}), (3, {(0, 1), (0, 2)}, {(1, 2)})]
)
def test_remove_edges_leaves_out_the_cut_links(n: int, cut: set[tuple[int, int]], left: set[tuple[int, int]]):
    assert edges_of(remove_edges(ring_graph(n), cut)) == left


def test_remove_edges_reconnects_components_where_possible():
    graph = remove_edges(ring_graph(6), {(0, 1), (3, 4)})
    assert len(components(graph)) == 1
    assert not edges_of(graph) & {(0, 1), (3, 4)}


def test_keys_that_gossip_does_not_use_are_refused():
    for key, value in (("shrink", 0.5), ("max_error", 1.0), ("max_turns", 5)):
        with pytest.raises(
            ConfigError, match=rf"method\.consensus\.{key}: gossip exchanges for a fixed number of turns"
        ):
            resolve_method(job(consensus={"turns": 1, key: value}))


def test_a_round_is_not_evaluated_with_a_much_newer_model_and_does_not_block_later_rounds():
    peers = (Peer("peer-0", "peer", 0, "n0", "s", "edge", incarnation=1, since=1),)
    observer = Observer(round_log=RoundLog(2000, Evaluation(every=100)), seed=0)
    observer.step(Started(peers), 0.0)
    commands: list[Command] = []
    for number in range(1, 401):
        commands += observer.step(Delivered("peer-0", RoundReport(number, 10, Slots.of(0), {"loss": 1.0})), 1.0)
        assert len(observer.round_log.rated) <= MAX_EVALUATION_LAG
    assert [command.message for command in commands if isinstance(command, Send)] == [
        ModelRequest(number) for number in (100, 200, 300, 400)
    ]
    assert [command.record.round for command in commands if isinstance(command, CloseRound)] == [*range(1, 400)]
    assert not observer.step(Delivered("peer-0", ModelReply(300, Blob("late", 1), 300)), 2.0)  # it has been given up
    (closed,) = observer.step(Delivered("peer-0", ModelReply(400, Blob("new", 1), 1500)), 2.0)
    assert isinstance(closed, CloseRound) and closed.record.round == 400 and "accuracy" not in closed.record.numbers
