"""Runs an endless honest job on a local fleet, helps a test to forge its messages, and checks the fleet for harm.

A watcher, a client that may read every topic, records all messages. A job's messages travel in frames, of which an
offer is the one that holds a message's body. The job computes on integers instead of tensors. So its exact weights
follow from its history, which says how many examples each round has averaged.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from bench.attacks.forging import Frame, decode_message, pack
from bench.chaos import truth
from fog_common.errors import FogError
from fog_common.transfer import frames
from fog_common.wire import topics
from fog_common.wire.api.states import ENDED_STATES
from fog_testkit.fleets.guarded import HONEST_NODES, MEMBER, GuardedFleet, submit
from fog_testkit.raw_client import CapturedMessage, RawMqttClient

TIMEOUT_S: Final = 120.0
"""The longest wait for the next round. A busy machine needs a few seconds, and a harmed job never gets there."""
MAX_GROWTH_MB: Final = 96.0
"""The most by which a process may grow during an attack."""
SLOTS: Final = range(1 + len(HONEST_NODES))
"""The slots, which are the numbered parts of the training data. Each of the three nodes has one."""
CALL_MESSAGE_TYPES: Final = ("Round", "Call")
"""The types of a call, with which the server opens a round and sends its weights, in the methods fedavg and fog."""


class AttackHarness:
    """A fleet with a running job, as a context manager.

    A test enters it, publishes through `attacker()`, and then asserts that `find_harm()` returns an empty string.
    """

    def __init__(self, folder: Path, job: Mapping[str, Any] = {}, **options: Any) -> None:
        """`job` has sections that are added to the default job file, and `options` go to GuardedFleet."""
        self.fleet = GuardedFleet(folder, **options)
        self._sections = job
        self._stack = contextlib.ExitStack()
        self._sequence = 0
        self.job = ""
        self.job_is_over = False
        """Whether the job has ended or may end, so that the next attack needs a new one."""
        self.is_tainted = False
        """Whether a node of the job has been damaged, so that the fleet should not be used for further attacks."""
        self._checked_round = 0
        """The last round that has been included in `_expected_weight`."""
        self._expected_weight = 0
        """The value that every weight of the model must have after that round."""

    def __enter__(self) -> Self:
        with self._stack:
            fleet = self._stack.enter_context(self.fleet)
            self.watcher = self._stack.enter_context(fleet.watcher())
            self.client = self._stack.enter_context(fleet.client())
            fleet.wait_for_nodes(self.client, 1 + len(fleet.agents))
            self.start_job()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    # -- the honest job --------------------------------------------------------------------------

    def start_job(self, job: Mapping[str, Any] | None = None) -> None:
        """Replace the running job by a new one, with the sections in `job`, or with the previous ones if it is None."""
        self._sections = self._sections if job is None else job
        if self.job:
            with contextlib.suppress(FogError):  # the job has already ended
                self.client.request("job.cancel", job=self.job)
        self._sequence += 1
        self.job = submit(
            self.client,
            self.fleet.job(**{"name": f"honest-{self._sequence}", "train": {"rounds": 1_000_000}, **self._sections}),
        )
        self.kind = f"{topics.BULK}~{self.job}"
        """The last level of the topics that carry the job's frames."""
        self.job_is_over = False
        self._checked_round = 0
        self._expected_weight = 0
        self.wait_for_round_after(3)
        self.tasks: list[dict[str, Any]] = self.client.request("topology", job=self.job)["nodes"]
        """The job's tree of tasks (its server, cluster leaders and trainers), parents before children."""
        self.root = str(self.tasks[0]["node"])
        """The node that runs the server."""
        self.take_baseline()

    def status(self, after: int = 1 << 40) -> dict[str, Any]:
        """Return the job's status, with the history of the rounds later than `after`. By default that is none."""
        return self.client.request("job.status", job=self.job, after=after)

    def wait_for_round_after(self, round_number: int, min_updates: int = 0) -> dict[str, Any]:
        """Return the status once a later round has ended with the updates of at least `min_updates` slots.

        Raise TimeoutError, which says what the job is waiting for, if that does not happen.
        """
        deadline, newest_round = time.monotonic() + TIMEOUT_S, 0
        while True:
            status = self.status(round_number)
            if any(_slot_count(record) >= min_updates for record in status["history"]):
                return status
            if status["round"] > newest_round and not min_updates:
                deadline, newest_round = time.monotonic() + TIMEOUT_S, status["round"]
            if time.monotonic() > deadline or status["state"] in ENDED_STATES:
                raise TimeoutError(f"{status['state']}, {status['line']}, {status['problems']}, {status['waits']}")
            time.sleep(0.02)  # like a user, this can only poll the status

    def task_on(self, node: str) -> dict[str, Any]:
        return next(task for task in self.status()["tasks"] if task["node"] == node)

    # -- what an attacker can have recorded --------------------------------------------------------

    def recorded_frame(self, sender: str, message_type: str = "", wait_for_next: bool = False) -> Frame:
        """Return the node's newest offer, or its next one with `wait_for_next`. An empty `message_type` matches any."""
        after = len(self.watcher.captured) if wait_for_next else 0
        if not wait_for_next:
            for received in reversed(self.watcher.captured.copy()):
                if frame := self._matching_frame(received, sender, message_type):
                    return frame
        received = self.watcher.wait_for_message(
            f"a message of {sender}",
            lambda received: self._matching_frame(received, sender, message_type) is not None,
            after,
        )
        return Frame.from_payload(received.payload)

    def frame_as_trainer(self, node: str) -> Frame:
        """Return an offer as the node's trainer would send it now. The node must not have sent forgeries yet.

        It has the server's current view, the version number of the job's placement.
        """
        return self.recorded_frame(node).with_fields(
            sender=self.task_on(node)["task"], view=self.recorded_frame(self.root)["view"]
        )

    def _matching_frame(self, received: CapturedMessage, sender: str, message_type: str) -> Frame | None:
        is_message_frame = received.payload[:1] == bytes([frames.MESSAGE_MAGIC])
        if not received.topic.endswith(f"/{sender}/{self.kind}") or not is_message_frame:
            return None
        frame = Frame.from_payload(received.payload)
        if frame.tag != "offer" or not frame["body"]:
            return None
        return frame if not message_type or frame.body["type"] == message_type else None

    def forge_frame(self, node: str, body: Any, **fields: Any) -> Frame:
        """Return a copy of the node's newest offer with this body, no tensors, and a number in a separate stream."""
        self._sequence += 1
        defaults = {"stream": "forged", "seq": self._sequence, "base": self._sequence, "manifest": [], "inline": []}
        return self.recorded_frame(node).with_fields(body=body, **{**defaults, **fields})

    def recorded_control_message(self, node: str, message_type: str) -> dict[str, Any]:
        """Return the newest control message of this type that the node has sent to the coordinator."""

        def is_match(received: CapturedMessage) -> bool:
            return (
                received.topic.endswith((f"/coordinator/{node}/ctl", f"/node/{node}/presence"))
                and decode_message(received.payload)["type"] == message_type
            )

        recorded = next((received for received in reversed(self.watcher.captured.copy()) if is_match(received)), None)
        return decode_message(
            (recorded or self.watcher.wait_for_message(f"{message_type} of {node}", is_match)).payload
        )

    def announce_fake_node(self, attacker: RawMqttClient, **profile: Any) -> None:
        """Announce the attacker's node as if an agent ran on it. `profile` overrides an honest node's description."""
        identity = {"node": attacker.user, "nonce": "forged"}
        announce = self.recorded_control_message(MEMBER, "Announce") | identity
        announce["profile"] |= profile
        attacker.publish(
            topics.PRESENCE.format(fleet="main", node=attacker.user),
            pack(self.recorded_control_message(MEMBER, "Presence") | identity | {"online": True}),
        )
        self.send_to_coordinator(
            attacker, announce, self.recorded_control_message(MEMBER, "Heartbeat") | identity | {"workers": []}
        )

    def send_to_coordinator(self, attacker: RawMqttClient, *messages: Any) -> None:
        """Send control messages. On return, the coordinator has either read them or stopped answering."""
        attacker.publish(topics.to_coordinator("main", attacker.user), *map(pack, messages))
        with contextlib.suppress(FogError):
            self.client.request("ping")

    def inbox_topic(self, node: str, sender: str, kind: str = "") -> str:
        """Return the topic on which `sender` reaches a node of the job."""
        return topics.inbox(self.fleet.fleet, _site_of(node), node, sender, _site_of(sender), kind or self.kind)

    # -- harm ------------------------------------------------------------------------------------

    def take_baseline(self) -> None:
        """Record the fleet's present state, so that only later changes count as harm."""
        self._baseline_pids, self._baseline_memory_mb = self.fleet.pids_by_node(), self.fleet.memory()
        self._baseline_log_offset = len(self.fleet.log("broker"))
        self._baseline_message_count = len(self.watcher.captured)

    def find_harm(self, secret: bytes = b"", restarted: tuple[str, ...] = (), ignored_node: str = "") -> str:
        """Return one line for each problem, or an empty string if the job goes on as if nothing had happened.

        This waits for two rounds that begin after the call. By then, every node has read what was sent before.

        Args:
            secret: Bytes that must not have appeared in any message.
            restarted: The daemons that the test itself has ended.
            ignored_node: A node of the job that has attacked. Its updates and processes do not count.
        """
        self.is_tainted = self.is_tainted or bool(ignored_node)
        updates = len(SLOTS) - 1 if ignored_node else len(SLOTS)
        if problems := [f"{name} ended: {self.fleet.log(name)[-400:]}" for name in self.fleet.exited_daemons()]:
            return "\n".join(problems)
        try:
            start_round = self.status()["round"]
            status = self.wait_for_round_after(start_round + 1, updates)
            status = self.wait_for_round_after(status["round"], updates)
            problems += self._check_weights(status["round"] - 1)
        except (TimeoutError, FogError) as error:
            problems.append(f"the job does not go on: {error}")
        if secret and any(
            secret in received.payload for received in self.watcher.captured[self._baseline_message_count :]
        ):
            problems.append("the secret was on the wire")
        return "\n".join([*problems, *self.find_process_harm((*restarted, ignored_node))])

    def find_process_harm(self, ignored: tuple[str, ...] = ()) -> list[str]:
        """Return a line for each process that has ended, grown or been dropped by the broker since `take_baseline`.

        The processes of the `ignored` nodes do not count.
        """
        current_pids = self.fleet.pids_by_node()
        problems = [
            f"a process of {name} was replaced"
            for name, pids in self._baseline_pids.items()
            if current_pids.get(name) != pids and name not in ignored
        ]
        lines = [
            line
            for line in self.fleet.forced_disconnects(self._baseline_log_offset)
            if not any(f"{name}-" in line or f"{name}_" in line for name in ignored if name)
        ]
        growth_mb = {
            name: round(size - self._baseline_memory_mb.get(name, size)) for name, size in self.fleet.memory().items()
        }
        return [
            *problems,
            *(f"the broker threw someone out: {line}" for line in lines),
            *(
                f"{name} has grown by {grown_mb} MB"
                for name, grown_mb in growth_mb.items()
                if grown_mb > MAX_GROWTH_MB and name.split()[0] not in ignored
            ),
        ]

    def _check_weights(self, newest_round: int) -> list[str]:
        """Return a problem if the weights that the server sent after this round do not follow from the history."""
        while self._checked_round < newest_round:
            records = self.status(self._checked_round)["history"]
            for record in records:
                if record["round"] > newest_round:
                    break
                members = truth.slots_with_examples(record["examples"], SLOTS)
                if record["round"] != self._checked_round + 1 or members is None or len(members) != _slot_count(record):
                    return [
                        (
                            f"round {record['round']} behind {self._checked_round}: "
                            f"updates of {_slot_count(record)} slots, {record['examples']} examples"
                        )
                    ]
                self._expected_weight, _ = truth.expected_mean(
                    self._expected_weight, record["round"], members, self._tree(self.tasks[0]["id"])
                )
                self._checked_round = record["round"]
        call = self.watcher.wait_for_message(
            f"the call of round {newest_round + 1}",
            lambda received: self._called_round(received) == newest_round + 1,
            max(0, self._baseline_message_count - 200),
        )
        sent_digest = Frame.from_payload(call.payload).body["weights"][1]
        if sent_digest != truth.uniform_weights_digest(self._expected_weight):
            return [f"the weights of round {newest_round} are not those that follow from the history"]
        return []

    def _called_round(self, received: CapturedMessage) -> int:
        """Return the number of the round that this message of the server opens, or 0 for any other message."""
        frame = self._matching_frame(received, self.root, "")
        return int(frame.body["number"]) if frame and frame.body["type"] in CALL_MESSAGE_TYPES else 0

    def _tree(self, head: str) -> truth.Tree:
        """Return the slots below the task `head`, with a nested tuple for each cluster."""
        return tuple(
            task["slot"] if task["slot"] >= 0 else self._tree(task["id"])
            for task in self.tasks
            if task["parent"] == head
        )

    def finish(self) -> Mapping[str, Any]:
        """Let the job finish with its present model, and return its last status."""
        self.job_is_over = True
        self.client.request("job.stop", job=self.job)
        return self.wait_for_end(self.job)

    def submit(self, **options: Any) -> str:
        """Submit another job for the same nodes."""
        self._sequence += 1
        return submit(self.client, self.fleet.job(name=f"other-{self._sequence}", **options))

    def wait_for_end(self, job: str) -> dict[str, Any]:
        """Return the job's final status, or its current one if it has not ended within TIMEOUT_S."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            status = self.client.request("job.status", job=job)
            if status["state"] in ENDED_STATES or time.monotonic() >= deadline:
                return status
            time.sleep(0.05)

    def broadcast_bytes_received(self, node: str) -> int:
        """Return the payload bytes of broadcasts that the node's worker has received, as of a round after this call."""
        topic_suffix = f"/coordinator/{node}/{topics.CONTROL}"
        start_round = self.status()["round"] + 2

        def worker_reports(received: CapturedMessage) -> list[dict[str, Any]]:
            decoded = decode_message(received.payload) if received.topic.endswith(topic_suffix) else {}
            return [
                worker
                for worker in decoded.get("workers", ())
                if worker["job"] == self.job and any(task["round"] >= start_round for task in worker["tasks"])
            ]

        received = self.watcher.wait_for_message(
            f"a report of {node}", lambda received: bool(worker_reports(received)), len(self.watcher.captured)
        )
        return int(worker_reports(received)[0]["received"]["cast"])

    def restart_broker(self) -> None:
        """Kill and restart the broker, as a service manager does when it needs too much memory."""
        self.fleet.restart_broker()
        self.watcher = self._stack.enter_context(self.fleet.watcher())
        self._baseline_message_count = 0

    def attacker(self, user: str = MEMBER) -> RawMqttClient:
        return self.fleet.login(user)


def _slot_count(record: Mapping[str, Any]) -> int:
    """Return how many slots contributed to a round. With clusters, the server receives fewer updates than that."""
    return int(record.get("slots", record["updates"]))


def _site_of(node: str) -> str:
    return "cloud" if node.startswith(("cloud", "coordinator")) else "home"
