"""Checkpoint replicas between hosts, and who may send and fetch them."""

from __future__ import annotations

from typing import Any

import blake3
import pytest
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker import hosting
from fog_common.bus.base import BrokerConfig
from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Fetch, Missing, Persist, Replica
from fog_common.runtime.host import inbound
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Blob, Command, Finish, Peer, RoundRecord
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_learning.core.registry import METHODS
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.disk import JobDisk
from fog_testkit.campaigns import chaos
from fog_testkit.standins.integers import StandinBackend

JOB: JobFile = job_from({**chaos.JOB, "evaluation": {"where": "none"}}, "job")
SITES = {"cloud-1": "cloud", "cloud-2": "cloud", "node-1": "home", "node-2": "home"}


def peer(task: str, node: str, incarnation: int = 1, since: int = 1) -> Peer:
    slot = int(task[-1]) if task[-1].isdigit() else -1
    return Peer(
        task,
        task.split("-", maxsplit=1)[0],
        slot,
        node,
        SITES[node],
        "edge",
        incarnation,
        since,
        "" if task == "server" else "server",
    )


def table(
    view: int, server: str, *, replica_holder: str = "node-1", since: int = 1, incarnation: int = 1, **more: Any
) -> DesiredJob:
    tasks = (peer("server", server, incarnation, since), peer("trainer-0", "node-1"), peer("trainer-1", "node-2"))
    places = {node: (site, "edge") for node, site in SITES.items()}
    placement = Placement(
        "j", view, "server", tasks, buddies={"server": replica_holder} if replica_holder else {}, places=places, **more
    )
    return DesiredJob("j", {}, placement)


class Net:
    """Hosts that hear each other at once. Computing never ends by itself; what is persisted waits for `write`."""

    def __init__(self, *nodes: str) -> None:
        self.now = 0.0
        self.disks = {node: JobDisk({}, []) for node in nodes}
        self.hosts: dict[str, Host] = {}
        self.persists: list[tuple[str, Persist]] = []
        self.results: list[str] = []
        self.deaf: set[str] = set()
        for node in nodes:
            self.boot(node)

    def boot(self, node: str, incarnation: int = 1) -> Host:
        backend = StandinBackend(JOB, {"trainer-0": 0, "trainer-1": 1}, 2)
        first = table(1, "cloud-1")
        disk = self.disks[node]
        setup = WorkerSetup(
            node, SITES[node], "edge", "main", BrokerConfig(), "", first.job, incarnation, chunk_bytes=4096
        )
        host = self.hosts[node] = hosting.open_host(
            setup, first, hosting.PreparedJob(JOB, backend, disk, disk.load()), None
        )
        return host

    def place(self, desired: DesiredJob, *nodes: str) -> None:
        for node in nodes or list(self.hosts):
            self.hosts[node].on_placement(self.now, desired)
        self.deliver()

    def deliver(self) -> None:
        moved = True
        while moved:
            moved = False
            for node, host in self.hosts.items():
                if (at := host.next_timer()) is not None and at <= self.now:
                    host.on_timer(self.now)
                for effect in host.take_effects():
                    if isinstance(effect, Persist):
                        self.persists.append((node, effect))
                    elif isinstance(effect, PublishFrame):
                        route = topics.parse(effect.topic)
                        moved = True
                        if route.plane == "cast":
                            continue
                        if route.target == "coordinator":
                            self.results.append(node)
                        elif route.target in self.hosts and route.target not in self.deaf:
                            self.hosts[route.target].on_frame(self.now, route, bytes(effect.payload))

    def write(self) -> list[tuple[str, str, int, bool]]:
        """What waits for the disk is on it now: (node, task, label, replica)."""
        done = []
        while self.persists:
            node, persist = self.persists.pop(0)
            host = self.hosts[node]
            self.disks[node].write(persist.record, persist.replica, host.refs.blobs.get)
            host.on_persisted(self.now, persist.record, persist.replica)
            done.append((node, persist.record.task, persist.record.label, persist.replica))
            self.deliver()
        return done

    def later(self, seconds: float) -> None:
        self.now += seconds
        for host in self.hosts.values():
            host.on_timer(self.now)
        self.deliver()

    def post(self, sender: str, to: str, message: Replica | Fetch | Missing) -> None:
        host = self.hosts[sender]
        address = host.table.address_of(to)
        assert address is not None
        blobs = message.record.blobs if isinstance(message, Replica) else ()
        host.outbox.send_to_host(self.now, address, message, blobs)
        host.on_timer(self.now)
        self.deliver()


def record_of(net: Net, node: str, label: int, rest: tuple[Command, ...] = ()) -> CheckpointRecord:
    """A checkpoint that a server of so many rounds makes on that node; its blob is in the host's table."""
    host = net.hosts[node]
    machine = METHODS["fedavg"].build(JOB, resolve_method(JOB)[1], peer("server", node))
    assert isinstance(machine, Server)
    machine.round_log.round = label
    rounds = ClosedRounds(host.refs.blobs)
    for number in range(1, label + 1):
        rounds.add(RoundRecord(number, float(number), 2, 20))
    content = f"weights of round {label}".encode() * 9
    weights = machine.weights = Blob(blake3.blake3(content).hexdigest(), len(content))
    host.refs.blobs.put(weights.digest, content)
    commands = [Finish({"weights": weights}) if isinstance(command, Finish) else command for command in rest]
    return host._host_state.codec.encode_record(
        "server", "server", label, float(label), machine, commands, [], None, rounds.to_checkpoint()
    )


def store_checkpoint(net: Net, node: str, label: int, rest: tuple[Command, ...] = ()) -> CheckpointRecord:
    """The same, on the node's disk, as its host finds it when it starts."""
    record = record_of(net, node, label, rest)
    net.disks[node].write(record, False, net.hosts[node].refs.blobs.get)
    net.boot(node)
    return record


def labels(net: Net, node: str) -> tuple[int, ...]:
    return net.hosts[node].checkpoint_index.labels("server")


def refusals(net: Net, node: str, reason: str) -> float:
    return net.hosts[node].counters.get(f"rejected_{reason}_total", 0)


def test_a_replica_of_an_older_view_is_refused_however_new_its_label():
    net = Net("cloud-1", "cloud-2", "node-1")
    store_checkpoint(net, "cloud-1", 3)
    net.place(table(1, "cloud-1"))
    assert net.write() == [("node-1", "server", 3, True)]
    net.deaf.add("cloud-1")  # frozen, and replaced
    net.place(table(2, "cloud-2", since=2, fetch={"server": "node-1"}), "cloud-2", "node-1")
    assert net.write()[0] == ("cloud-2", "server", 3, True)
    newer = record_of(net, "cloud-1", 7)
    net.deaf.clear()
    net.post("cloud-1", "node-1", Replica(newer))
    assert net.write() == []
    assert labels(net, "node-1") == (3,)
    assert refusals(net, "node-1", "stale_view") == 1


def test_a_replica_is_taken_from_the_node_of_the_task_only():
    net = Net("cloud-1", "cloud-2", "node-1")
    net.place(table(1, "cloud-1"))
    net.post("cloud-2", "node-1", Replica(record_of(net, "cloud-2", 7)))
    assert net.write() == []
    assert refusals(net, "node-1", "not_placed") == 1


def test_a_replica_is_taken_by_the_replica_holder_only():
    net = Net("cloud-1", "node-1", "node-2")
    net.place(table(1, "cloud-1"))
    net.post("cloud-1", "node-2", Replica(record_of(net, "cloud-1", 7)))
    assert net.write() == []
    assert refusals(net, "node-2", "not_placed") == 1


SECRET = Blob("../../../agent.yaml", 9)


@pytest.mark.parametrize(
    "change",
    [
        {"blobs": (SECRET,)},
        {"blobs": (Blob("/etc/hostname", 9),)},
        {"blobs": ()},
        {"task": "../server"},
        {"label": 1 << 60},
        {"job_now": float("inf")},
        {"role": "trainer"},
        {"machine": b"\x80"},
        {"spool_pages": (SECRET,)},
        {"rounds": b"\x01"},
    ],
    ids=str,
)
def test_a_malformed_replica_is_refused_and_the_next_one_is_accepted(change: dict[str, Any]):
    """Its names become those of files, and a Fetch returns what they name."""
    net = Net("cloud-1", "node-1")
    net.place(table(1, "cloud-1"))
    good = record_of(net, "cloud-1", 7)
    host = net.hosts["cloud-1"]
    address = host.table.address_of("node-1")
    assert address is not None
    host.outbox.send_to_host(net.now, address, Replica(replace(good, **change)), good.blobs)
    net.later(0.1)
    assert net.write() == [] and refusals(net, "node-1", "malformed") == 1
    net.post("cloud-1", "node-1", Replica(good))
    assert net.write() == [("node-1", "server", 7, True)]


def test_replicas_of_one_node_have_a_limit_and_the_job_goes_on(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(inbound, "MAX_REPLICA_BYTES_PER_NODE", 100)
    net = Net("cloud-1", "node-1", "node-2")
    store_checkpoint(net, "cloud-1", 8, (Finish(),))
    net.place(table(1, "cloud-1"))
    assert net.write() == [] and refusals(net, "node-1", "copies_full") == 1
    assert net.hosts["cloud-1"].problems == (
        "node-1 holds no replicas of server's checkpoints: holds at most 0 MB of checkpoints for one node",
    )
    assert net.results[:1] == ["cloud-1"]


def test_the_answer_to_a_fetch_counts_also_if_a_newer_table_came_meanwhile():
    net = Net("cloud-1", "cloud-2", "node-1")
    store_checkpoint(net, "node-1", 4)
    net.place(table(2, "cloud-2", since=2, replica_holder="", fetch={"server": "node-1"}), "node-1")
    net.deaf.add("cloud-2")
    net.place(
        table(2, "cloud-2", since=2, replica_holder="", fetch={"server": "node-1"}), "cloud-2"
    )  # the answer is on its way
    net.deaf.clear()
    net.hosts["cloud-2"].on_placement(
        net.now, table(3, "cloud-2", since=2, replica_holder="", fetch={"server": "node-1"})
    )
    net.later(30.0)
    assert ("cloud-2", "server", 4, True) in net.write()
    assert [state.task for state in net.hosts["cloud-2"].task_states(net.now) if state.since_view] == ["server"]


def test_a_checkpoint_missing_on_one_node_is_fetched_from_the_next():
    net = Net("cloud-1", "cloud-2", "node-1")
    store_checkpoint(net, "node-1", 4)
    net.place(table(2, "cloud-2", since=2, fetch={"server": "cloud-1"}))
    assert ("cloud-2", "server", 4, True) in net.write()
    assert labels(net, "cloud-2") == (4,)


def test_a_task_starts_afresh_when_no_node_has_its_checkpoint():
    net = Net("cloud-1", "cloud-2", "node-1")
    net.place(table(2, "cloud-2", since=2, fetch={"server": "cloud-1"}))
    assert [state.task for state in net.hosts["cloud-2"].task_states(net.now)] == ["server"]
    assert labels(net, "cloud-2") == ()


@pytest.mark.parametrize("replica_holder", ["node-1", ""])
def test_rounds_and_result_are_reported_once_their_replica_is_safe(replica_holder: str):
    net = Net("cloud-1", "node-1", "node-2")
    store_checkpoint(net, "cloud-1", 8, (Finish(),))
    net.deaf.add("node-1")
    net.place(table(1, "cloud-1", replica_holder=replica_holder))
    if replica_holder:
        assert net.hosts["cloud-1"].task_states(net.now)[0].history == ()
        assert net.results == []
        net.deaf.clear()
        net.later(30.0)
        assert net.results == [], "the copy is there, but not on the disk"
        assert net.write() == [("node-1", "server", 8, True)]
    assert [record.round for record in net.hosts["cloud-1"].task_states(net.now)[0].history] == list(range(1, 9))
    assert net.results[:1] == ["cloud-1"]


def test_a_result_waiting_for_a_lost_replica_holder_is_sent_once_another_has_it():
    net = Net("cloud-1", "node-1", "node-2")
    store_checkpoint(net, "cloud-1", 8, (Finish(),))
    net.deaf.add("node-1")
    net.place(table(1, "cloud-1"))
    net.place(table(2, "cloud-1", replica_holder="node-2"))
    assert net.write() == [("node-2", "server", 8, True)]
    assert net.results[:1] == ["cloud-1"]


def test_a_job_stopped_before_its_first_checkpoint_fails_with_a_reason():
    net = Net("cloud-1", "node-1", "node-2")
    net.place(table(1, "cloud-1"))
    net.place(table(2, "cloud-1", stop="stopped, it used 5 of 5 s"))
    assert net.results[:1] == ["cloud-1"]
    (state,) = net.hosts["cloud-1"].task_states(net.now)
    assert (state.finished, state.reason) == (True, "stopped, it used 5 of 5 s; there was no model yet")


def test_the_checkpoint_of_a_long_job_is_replicated_and_its_result_is_sent():
    net = Net("cloud-1", "node-1", "node-2")
    record = store_checkpoint(net, "cloud-1", 20_000, (Finish(),))
    assert (
        len(record.machine) < 2_000 and len(record.rounds) < 5_000 and sum(blob.size for blob in record.blobs) > 300_000
    )
    net.place(table(1, "cloud-1"))
    assert net.write() == [("node-1", "server", 20_000, True)]
    assert net.results[:1] == ["cloud-1"]
