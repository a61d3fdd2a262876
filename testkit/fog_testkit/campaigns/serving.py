"""A fault campaign (many simulations under seeded random faults) for a job that serves a model.

A simulated operator rolls good and bad versions of the model out and back. A rollout tries a version on some nodes, the
canaries, before the others switch. The models are stand-ins, whose answers are derived from hashes.

It checks that:

- clients get correct answers in time, never from a bad version, and errors only if a fault stops a node (see
  `fog_testkit.campaigns.serving_clients`);
- every rollout ends, a bad version is rolled back, and a good one completes unless the operator aborts it, a disk fails
  or a worker dies twice;
- in the end every node, even one that joined late, answers with the stable version and has no other one loaded;
- a node with memory for only one version never holds two;
- no node downloads a part of a file twice, unless that file was damaged on its disk;
- the invariants of the coordinator and of each node's runtime (its host) hold, which is checked every second.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from fog_common.config import read
from fog_common.files.store import digest_from_name, stored_file
from fog_common.wire import topics
from fog_common.wire.api.requests import ReadRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES, RolloutStatus
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import ChunkQuery
from fog_common.wire.serving.deployment import Cutting, Export, ServingState
from fog_sim.faults import FLEET_FAULTS, NODE_FAULTS, Fault, FaultKind, Schedule, random_schedule
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import START_S, Simulation
from fog_testkit.campaigns.inspector import Inspector, ScheduleOutcome
from fog_testkit.campaigns.serving_clients import SIGNATURE, ClientOracle
from fog_testkit.standins.opening import standin_backend

NAME: Final = "serving"
JOB: Final[dict[str, Any]] = read(Path(__file__).parent / "jobs" / "serving.yaml").root
NODES: Final = tuple(nodes_of_groups([Group("edge", 2, 2)]))
"""Two sites (local networks) with two edge nodes each."""
LATE_NODE: Final = "late-1"
_LOCAL_LINK: Final = LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.005)
FLEET: Final = Fleet(
    link=_LOCAL_LINK,
    d2d=_LOCAL_LINK,
    bridge=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1),
    node=NodeModel(op_overhead_s=0.2),
)
"""The network and the hardware. `d2d` links a node to its site's broker, and `bridge` that broker to the cloud's."""
FILE_BYTES: Final = 150_000
"""A file of this size takes several chunks and several seconds, so that faults hit its transfer."""
VERSION_BYTES: Final = 300_000_000
SMALL_NODE_BYTES: Final = 600_000_000
"""The memory that each version claims to need, and that of a node which has to swap versions in place."""
ROLLOUT_POLICY: Final = {"canary": 0.5, "min_requests": 8}
FLAWS: Final = ("broken", "contrary", "slow", "failing", "damaged")
"""The ways in which a version can be bad.

A `broken` version does not load, a `contrary` one predicts other classes, a `slow` one takes twice as long, and a
`failing` one fails on requests. `damaged` is a corrupt file on the coordinator's disk. '' stands for a good version.
"""
FAULT_KINDS: tuple[FaultKind, ...] = (
    *(kind for kind in NODE_FAULTS if not kind.startswith("clock")),
    *FLEET_FAULTS,
    "cut_site",
    "kill_worker",
    "kill_coordinator",
)
BURST_FAULT_COUNT: Final = 30
HORIZON_S: Final = 60.0
"""Faults begin within this time after the job was submitted."""
LIMIT_S: Final = 600.0
"""The virtual time within which a run must end."""
MAX_HOST_BYTES: Final = 64_000
"""The most bytes of blobs (stored tensors) that a node's runtime may hold."""


def serving_schedule(seed: int) -> Schedule:
    """Draw 1 to 6 faults or a burst of them, and add a node that joins late."""
    nodes = [node.name for node in NODES]
    sites = sorted({node.site for node in NODES})
    schedule = random_schedule(
        seed,
        nodes,
        horizon_s=HORIZON_S,
        faults=seed % 7 or BURST_FAULT_COUNT,
        max_duration_s=25.0,
        kinds=FAULT_KINDS,
        sites=sites,
    )
    joins_at = float(seed * 7 % 60)
    return Schedule([*schedule.faults, Fault(joins_at, "join", LATE_NODE)])


class ServingRun:
    """One run of a serving job under a schedule.

    The seed also decides which versions are bad, what the operator does, which nodes are short of memory, and whether
    a node's files become corrupt.
    """

    name = NAME
    flaws: tuple[str, ...] = FLAWS
    corruptible_nodes = tuple(node.name for node in NODES)
    """The nodes whose files may become corrupt."""
    small_node_counts: tuple[int, ...] = (0, 0, 0, 1, 2, 3, 4)
    """The numbers of nodes with memory for only one version, of which the seed picks one."""

    def __init__(
        self,
        seed: int,
        schedule: Schedule,
        job: dict[str, Any] = JOB,
        policy: Mapping[str, float] = ROLLOUT_POLICY,
        sealed: bool = False,
    ) -> None:
        """Set up the simulation, its model versions and its clients.

        `policy` is the policy of the rollouts. With `sealed`, the job's messages are encrypted end to end.
        """
        self._rng = random.Random(f"serving-{seed}")
        self._faults = schedule.faults
        self._policy = policy
        world = self.world = self._new_world(seed, sealed)
        memory_rng = random.Random(f"memory-{seed}")
        self._small_nodes = memory_rng.sample([node.name for node in NODES], memory_rng.choice(self.small_node_counts))
        for name in self._small_nodes:
            world.nodes[name].profile = replace(world.nodes[name].profile, memory_bytes=SMALL_NODE_BYTES)
        # The kernel is the simulation's event loop in virtual time. Run it until the nodes have come online.
        world.kernel.run(START_S)
        later_flaws = ["", self._rng.choice(self.flaws), self._rng.choice(("", "", *self.flaws))]
        self._flaws = dict(enumerate(["", *self._rng.sample(later_flaws, len(later_flaws))], 1))
        """The flaw of each version. Version 1 is good, and the other three come in random order."""
        contents = {version: self._add_version(flaw) for version, flaw in self._flaws.items()}
        self._job = world.submit(job, after_s=0.0)
        self._started_at = world.kernel.now
        world.inject(schedule)
        good_versions = {version: content for version, content in contents.items() if not self._flaws[version]}
        self.clients = self._new_clients(good_versions)
        self.violations: list[str] = []
        self._offsets: dict[tuple[str, str], tuple[int, int]] = {}
        """The (request id, offset) of the last chunk query for each (node, digest)."""
        self._corrupted_files: set[tuple[str, str]] = set()
        world.broker.on_message = self._on_message
        corrupts_files = self._rng.random() < 0.25
        if corrupts_files:
            world.kernel.after(self._rng.uniform(0.0, HORIZON_S), self._corrupt_files)
        kinds = [fault.kind for fault in self._faults]
        self._may_fail = corrupts_files or "disk_full" in kinds or kinds.count("kill_worker") > 1
        """Whether the faults excuse a node that fails to load a good version."""

    def run(self) -> ScheduleOutcome:
        world = self.world
        inspector = Inspector(self.world, self._job, MAX_HOST_BYTES)
        for wait_reason in self._operate():
            world.kernel.run(world.kernel.now + 1.0)
            while not world.coordinator.alive:
                world.kernel.run(world.kernel.now + 1.0)
            inspector.inspect()
            self._check_small_nodes()
            if self._elapsed_s >= LIMIT_S:
                self.violations.append(f"after {LIMIT_S:g} s: {wait_reason}")
                break
        self.clients.close()
        violations = (
            *self.violations,
            *self.clients.violations.values(),
            *inspector.host_violations.values(),
            *inspector.coordinator_violations.values(),
        )
        status = world.status(self._job)
        debug_trace = inspector.debug_trace() if violations else ()
        requests = self.clients.sent_count, self.clients.answered_count
        return ScheduleOutcome(
            world.seed,
            self.name,
            tuple(self._faults),
            status["state"],
            status["line"],  # the status as one line of text
            self._elapsed_s,
            False,  # whether every round counted all updates, which applies only to training
            violations,
            debug_trace,
            requests,
        )

    def _new_world(self, seed: int, sealed: bool) -> Simulation:
        return Simulation(NODES, FLEET, standin_backend, seed=seed, sealed=sealed)

    def _new_clients(self, good_versions: Mapping[int, bytes]) -> ClientOracle:
        return ClientOracle(self.world, self._job, [node.name for node in NODES], good_versions, self._faults)

    # -- the operator: each yield waits a second, and says for what ---------------------------

    def _operate(self) -> Iterator[str]:
        for _ in range(self._rng.randrange(12)):
            yield "the first rollout is not due"
        for version in list(self._flaws)[1:]:
            yield from self._roll_out(version)
        while any(self._elapsed_s <= fault.at + fault.seconds for fault in self._faults):
            yield "a fault lasts"
        while problem := self._convergence_problem():
            yield from self._retry_rollout()
            yield problem

    def _retry_rollout(self) -> Iterator[str]:
        """Roll the stable version out again if faults kept nodes from switching, as the job's status advises a user."""
        if self._may_fail and any(self._rollout().behind.values()):
            yield from self._request_until_accepted("rollout.start", model=f"m:{self._stable_version()}")

    def _roll_out(self, version: int) -> Iterator[str]:
        yield from self._request_until_accepted("rollout.start", model=f"m:{version}", policy=self._policy)
        action = self._rng.choice(("", "", "abort", "rollback"))
        if action == "abort":
            for _ in range(self._rng.randrange(15)):
                yield "the abort is not due"
            self.world.coordinator.request("rollout.steer", job=self._job, action="abort")
        flaw = self._flaws[version]
        # Without a canary the operator decides. A version that does not load must not get through even so.
        yield from self._await_rollout_end("promote" if flaw in ("", "broken", "damaged") else "abort")
        rollout = self._rollout()
        if flaw:
            ended_wrongly = rollout.phase == "done"
        else:
            ended_wrongly = rollout.phase != "done" and action != "abort" and not self._faults_explain_rollback(rollout)
        if ended_wrongly:
            self.violations.append(f"version {version} ({flaw or 'good'}) is {rollout.phase}: {rollout.line}")
        if action == "rollback" and rollout.phase == "done":
            yield from self._request_until_accepted("rollout.steer", action="rollback")
            yield from self._await_rollout_end()

    def _faults_explain_rollback(self, rollout: RolloutStatus) -> bool:
        """Whether the faults can explain why a good version was rolled back."""
        # `rollout.line` is the text that says how the rollout ended.
        related_faults = sum(bool(fault.node) and fault.node in rollout.line for fault in self._faults)
        # Two faults can take a canary and then its replacement offline.
        return self._may_fail or (related_faults > 1 and "went offline" in rollout.line)

    def _request_until_accepted(self, command: str, **arguments: Any) -> Iterator[str]:
        while (reply := self.world.coordinator.request(command, job=self._job, **arguments)).exit_code:
            yield f"{command} is refused: {reply.error}"

    def _await_rollout_end(self, decision: str = "") -> Iterator[str]:
        """Wait, and take `decision` if the gates get nowhere because only idle or absent nodes have room for them."""
        while (rollout := self._rollout()).phase not in (None, *ENDED_ROLLOUT_PHASES):
            if decision and self._small_nodes and rollout.phase == "canary" and rollout.stalled:
                self.world.coordinator.request("rollout.steer", job=self._job, action=decision)
            yield f"the rollout is {rollout.phase}: {rollout.line}"

    def _rollout(self) -> RolloutStatus:
        return self.world.coordinator.ask(ReadRollout(self._job))

    def _stable_version(self) -> int:
        rollout = self._rollout()
        return rollout.new if rollout.phase == "done" else rollout.old

    def _convergence_problem(self) -> str | None:
        """Describe a node that does not serve just the stable version, or return None if all do.

        The agents, the clients and the coordinator must all agree.
        """
        stable = self._stable_version()
        for name, node in self.world.nodes.items():
            if node.profile.tier != "edge":
                continue
            states = [(state.active_version, state.loaded_versions) for state in self._serving_states(name)]
            if states != [(stable, (stable,))] or (name != LATE_NODE and self.clients.versions.get(name) != stable):
                return f"{name} has (answering, loaded) {states}, not version {stable}"
        rollout = self._rollout()
        serving_node_count = len(self.world.nodes) - 1  # all but the cloud's node
        agrees = rollout.answering == {stable: serving_node_count} and not rollout.behind
        return None if agrees else f"the coordinator shows {rollout.answering}, and behind {rollout.behind}"

    def _check_small_nodes(self) -> None:
        for name in self._small_nodes:
            for state in self._serving_states(name):
                if len(state.loaded_versions) + bool(state.loading_version) > 1:
                    self.violations.append(f"{name} holds {state.loaded_versions}, and loads {state.loading_version}")

    def _serving_states(self, name: str) -> list[ServingState]:
        """Return what the node's worker last reported to its agent."""
        node = self.world.nodes[name]
        agent_job = node.core.jobs.get(self._job) if node.alive else None
        job_state = agent_job.state if agent_job is not None and agent_job.running else None
        return [task.serving for task in (job_state.tasks if job_state else ()) if task.serving is not None]

    # -- files -------------------------------------------------------------------------------

    @property
    def _elapsed_s(self) -> float:
        return self.world.kernel.now - self._started_at

    def _add_version(self, flaw: str) -> bytes:
        """Register the next version of the model, which is named "m", and return its file."""
        coordinator = self.world.coordinator
        content = f"standin:{flaw} {self._rng.random()}".encode().ljust(FILE_BYTES)
        export = Export("float32", stored_file(content), SIGNATURE, VERSION_BYTES, cutting=Cutting())
        file = coordinator.add_model("m", content, exports={"float32": export}).source
        if flaw == "damaged":
            coordinator.files.contents[file.digest] = b"?" + content[1:]
        return content

    def _corrupt_files(self) -> None:
        """Change one byte in each file of one node."""
        name = self._rng.choice(self.corruptible_nodes)
        contents = self.world.nodes[name].disk.files.contents
        for file, content in contents.items():
            contents[file] = b"?" + content[1:]
            self._corrupted_files.add((name, digest_from_name(file)))

    def _on_message(self, topic: str, payload: bytes) -> None:
        """Watch the requests for chunks of files, and report a node that asks again for bytes that it has had."""
        if not topic.endswith(f"/{topics.FILES}"):
            return
        query = chunks.decode(payload)
        if isinstance(query, ChunkQuery):
            node = topics.parse(topic).sender
            key = node, query.digest
            request_id, offset = self._offsets.get(key, (0, 0))
            if query.request_id <= request_id:  # repeated, or seen at a second broker
                return
            if query.offset < offset:
                if key not in self._corrupted_files:
                    self.violations.append(
                        f"{node} asks for {query.digest[:12]} from byte {query.offset}, and has had {offset}"
                    )
                self._corrupted_files.discard(key)
            self._offsets[key] = query.request_id, query.offset
