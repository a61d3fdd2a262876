"""A guarded fleet with one job that runs and runs, what its frames look like, and whether an attack has harmed it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from bench.attacks.fleet import HONEST_NODES, MEMBER, GuardedFleet, submit
from bench.attacks.forging import Frame, decode_message, pack
from bench.attacks.raw_client import CapturedMessage, RawMqttClient
from bench.chaos import truth
from fog_common.errors import FogError
from fog_common.wire import topics
from fog_common.wire.api.states import ENDED_STATES

TIMEOUT_S: Final = 120.0
"""Longest time without the next round; a machine that is busy needs a few, one that is harmed never gets there."""
MAX_GROWTH_MB: Final = 96.0
"""By which no process may have grown during an attack."""
SLOTS: Final = range(1 + len(HONEST_NODES))
CALL_MESSAGE_TYPES: Final = ("Round", "Call")
"""Messages with which the root of fedavg and that of fog hand out the weights of a round."""


class AttackHarness:
    """`with Siege(folder) as siege: …; assert siege.harm() == ""`."""

    def __init__(self, folder: Path, job: Mapping[str, Any] = {}, **options: Any) -> None:
        """job: sections of the job file beside the usual ones; options: of GuardedFleet."""
        self.fleet = GuardedFleet(folder, **options)
        self._sections = job
        self._stack = contextlib.ExitStack()
        self._sequence = 0
        self.job = ""
        self.job_is_over = False
        """The job has ended, or may end: the next attack needs another one."""
        self.is_tainted = False
        """A member is not what it was, so that others should not be tried on this fleet."""
        self._checked_round = 0
        """Rounds whose weights are known to follow from the history."""
        self._expected_weight = 0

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
        """Run a new job in place of the one that there is. job: as of Siege; None: sections as before."""
        self._sections = self._sections if job is None else job
        if self.job:
            with contextlib.suppress(FogError):  # it has ended
                self.client.request("job.cancel", job=self.job)
        self._sequence += 1
        self.job = submit(
            self.client,
            self.fleet.job(**{"name": f"honest-{self._sequence}", "train": {"rounds": 1_000_000}, **self._sections}),
        )
        self.kind = f"{topics.BULK}~{self.job}"
        self.job_is_over, self._checked_round, self._expected_weight = False, 0, 0
        self.wait_for_round_after(3)
        self.tasks: list[dict[str, Any]] = self.client.request("topology", job=self.job)["nodes"]
        """Of the job, parents before children."""
        self.root = str(self.tasks[0]["node"])
        self.take_baseline()

    def status(self, after: int = 1 << 40) -> dict[str, Any]:
        return self.client.request("job.status", job=self.job, after=after)

    def wait_for_round_after(self, round_number: int, min_updates: int = 0) -> dict[str, Any]:
        """The status once a round behind that one is closed, with the updates of so many slots at least. TimeoutError says what the job waits for."""
        deadline, newest_round = time.monotonic() + TIMEOUT_S, 0
        while True:
            status = self.status(round_number)
            if any(_slot_count(record) >= min_updates for record in status["history"]):
                return status
            if status["round"] > newest_round and not min_updates:
                deadline, newest_round = time.monotonic() + TIMEOUT_S, status["round"]
            if time.monotonic() > deadline or status["state"] in ENDED_STATES:
                raise TimeoutError(f"{status['state']}, {status['line']}, {status['problems']}, {status['waits']}")
            time.sleep(0.02)  # a status is all that a user has

    def task_on(self, node: str) -> dict[str, Any]:
        return next(task for task in self.status()["tasks"] if task["node"] == node)

    # -- what an attacker can have recorded --------------------------------------------------------

    def recorded_frame(self, sender: str, message_type: str = "", wait_for_next: bool = False) -> Frame:
        """The newest letter of a node, or (`wait_for_next`) the next one. about: type of its message, '' = any."""
        after = len(self.watcher.captured) if wait_for_next else 0
        for received in () if wait_for_next else reversed(self.watcher.captured.copy()):
            if frame := self._matching_frame(received, sender, message_type):
                return frame
        received = self.watcher.wait_for_message(
            f"a message of {sender}",
            lambda received: self._matching_frame(received, sender, message_type) is not None,
            after,
        )
        return Frame.from_payload(received.payload)

    def frame_as_trainer(self, node: str) -> Frame:
        """A letter of that node's trainer, as it would say it now. For a node that has said nothing forged yet."""
        return self.recorded_frame(node).with_fields(
            sender=self.task_on(node)["task"], view=self.recorded_frame(self.root)["view"]
        )

    def _matching_frame(self, received: CapturedMessage, sender: str, message_type: str) -> Frame | None:
        if not received.topic.endswith(f"/{sender}/{self.kind}") or received.payload[:1] != b"\xf6":
            return None
        frame = Frame.from_payload(received.payload)
        return (
            frame
            if frame.tag == "offer" and frame["body"] and (not message_type or frame.body["type"] == message_type)
            else None
        )

    def forge_frame(self, node: str, body: Any, **fields: Any) -> Frame:
        """A letter of its own in place of a recorded one of `node`: no blobs, a stream of its own, all else as it was."""
        self._sequence += 1
        defaults = {"stream": "forged", "seq": self._sequence, "base": self._sequence, "manifest": [], "inline": []}
        return self.recorded_frame(node).with_fields(body=body, **{**defaults, **fields})

    def recorded_control_message(self, node: str, message_type: str) -> dict[str, Any]:
        """The newest control message of that type which a node sent to the coordinator."""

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
        """Let a node without an agent announce itself as if it had one. profile: in place of what an honest node says of itself."""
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
        """Control messages to the coordinator; it has read them when this returns, or does not answer any more."""
        attacker.publish(topics.to_coordinator("main", attacker.user), *map(pack, messages))
        with contextlib.suppress(FogError):
            self.client.request("ping")

    def inbox_topic(self, node: str, sender: str, kind: str = "") -> str:
        """The topic on which `sender` reaches a node of the job."""
        return topics.inbox(self.fleet.fleet, _site_of(node), node, sender, _site_of(sender), kind or self.kind)

    # -- harm ------------------------------------------------------------------------------------

    def take_baseline(self) -> None:
        """What comes before does not count as harm any more."""
        self._baseline_pids, self._baseline_memory_mb = self.fleet.pids_by_node(), self.fleet.memory()
        self._baseline_log_offset = len(self.fleet.log("broker"))
        self._baseline_message_count = len(self.watcher.captured)

    def find_harm(self, secret: bytes = b"", restarted: tuple[str, ...] = (), ignored_node: str = "") -> str:
        """What is wrong, one line each; '' if the job goes on as if nothing had happened.

        Two rounds are awaited that begin from now on: by then everybody has read what was sent before. secret: may not have been on the wire.
        restarted: daemons that the test itself ended. aside: a member that attacked, and whose own part in the job does not count.
        """
        self.is_tainted = self.is_tainted or bool(ignored_node)
        updates = len(SLOTS) - bool(ignored_node)
        if problems := [f"{name} ended: {self.fleet.log(name)[-400:]}" for name in self.fleet.exited_daemons()]:
            return "\n".join(problems)
        try:
            start_round = self.status()["round"]
            status = self.wait_for_round_after(self.wait_for_round_after(start_round + 1, updates)["round"], updates)
            problems += self._check_weights(status["round"] - 1)
        except (TimeoutError, FogError) as error:
            problems.append(f"the job does not go on: {error}")
        if secret and any(
            secret in received.payload for received in self.watcher.captured[self._baseline_message_count :]
        ):
            problems.append("the secret was on the wire")
        return "\n".join([*problems, *self.find_process_harm((*restarted, ignored_node))])

    def find_process_harm(self, ignored: tuple[str, ...] = ()) -> list[str]:
        """Processes that ended, were replaced, thrown out by the broker, or have grown since `take_baseline`. but: those that do not count."""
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
        """Whether the weights that trainers got after that round are those of the updates in the history."""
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
        return (
            []
            if sent_digest == truth.uniform_weights_digest(self._expected_weight)
            else [f"the weights of round {newest_round} are not those that follow from the history"]
        )

    def _called_round(self, received: CapturedMessage) -> int:
        """Number of the round to which the root calls its members; 0: it says something else."""
        frame = self._matching_frame(received, self.root, "")
        return int(frame.body["number"]) if frame and frame.body["type"] in CALL_MESSAGE_TYPES else 0

    def _tree(self, head: str) -> truth.Tree:
        """Slots and clusters below that task."""
        return tuple(
            task["slot"] if task["slot"] >= 0 else self._tree(task["id"])
            for task in self.tasks
            if task["parent"] == head
        )

    def finish(self) -> Mapping[str, Any]:
        """Let the job finish with its present model."""
        self.job_is_over = True
        self.client.request("job.stop", job=self.job)
        return self.wait_for_end(self.job)

    def submit(self, **options: Any) -> str:
        """A further job of the same nodes."""
        self._sequence += 1
        return submit(self.client, self.fleet.job(name=f"other-{self._sequence}", **options))

    def wait_for_end(self, job: str) -> dict[str, Any]:
        """The job's last status, or the one that it has when patience is over."""
        deadline = time.monotonic() + TIMEOUT_S
        while (status := self.client.request("job.status", job=job))[
            "state"
        ] not in ENDED_STATES and time.monotonic() < deadline:
            time.sleep(0.05)
        return status

    def broadcast_bytes_received(self, node: str) -> int:
        """Payload bytes of casts that the node's worker has taken in, as it reports in a round that begins from now on."""
        topic_suffix, start_round = f"/coordinator/{node}/{topics.CONTROL}", self.status()["round"] + 2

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
        """End it by force, as a service does with one that needs too much memory, and start it again."""
        self.fleet.restart_broker()
        self.watcher, self._baseline_message_count = self._stack.enter_context(self.fleet.watcher()), 0

    def attacker(self, user: str = MEMBER) -> RawMqttClient:
        return self.fleet.login(user)


def _slot_count(record: Mapping[str, Any]) -> int:
    """Slots whose updates are in a round; a method with clusters counts them apart from the updates that the root gets."""
    return int(record.get("slots", record["updates"]))


def _site_of(node: str) -> str:
    return "cloud" if node.startswith(("cloud", "coordinator")) else "home"
