"""A fault campaign (many simulations under seeded random faults) for serving a model that is split between nodes.

Four devices at two sites are the entries, which take requests. A helper is a node that computes later blocks (groups of
layers) of the model for an entry, and a chain is the sequence of tasks that a request passes through. The faults and
the rollouts of new versions are those of `fog_testkit.campaigns.serving`. The seed chooses the cut (the blocks after which
the model is split), the early exits, and `fallback`, with which a device runs the whole model if its helpers fail.

Other events happen besides the faults. Links change, a battery runs low, a helper is removed, loses its right to see
other nodes' data or changes its tier (its kind of node), a device becomes a helper for a while, and the coordinator's
journal (its database) is lost or replaced by an older one.

In addition to the checks of `serving.py`:

- With `fallback`, once a device has all blocks, only a fault of that device may fail its requests.
- Without `fallback`, no request may fail because of a drain (an operator moves all tasks off a node) while a spare
  helper is left, a restart of the coordinator, a new cut or a rollout. Every third schedule has only such mild faults.
- No message carries a device's inputs or activations to a node that its policy excludes.
- The number of messages that a host, the runtime of a node's tasks, keeps for sending is bounded.
- In the end each entry uses its chosen chain, no node has other blocks or chains, and each helper serves an entry.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from fog_common.config import read
from fog_common.runtime.host.host import Host
from fog_common.wire import topics
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import RUNNING
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_common.wire.serving.deployment import Deployment
from fog_common.wire.serving.split import SegmentChain
from fog_coordinator.state.serving.served import ServingJobState
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.serving.inference.messages import InferRequest, InferTensor, InferTensors
from fog_learning.serving.inference.split_messages import MAX_BATCHES_IN_FLIGHT
from fog_sim.faults import Fault, FaultKind, Schedule, random_schedule
from fog_sim.links import NodeModel, TierModel
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import Simulation
from fog_testkit.campaigns import serving
from fog_testkit.campaigns.serving import BURST_FAULT_COUNT, HORIZON_S, ServingRun
from fog_testkit.campaigns.serving_clients import RECOVERY_LIMIT_S, ClientOracle
from fog_testkit.campaigns.split_model import BLOCK_BYTES, CUT_POINTS, EXITS, INPUT, OUTPUT, StandinBlocks
from fog_testkit.standins.opening import standin_backend

NAME: Final = "split-serving"
JOB: Final[dict[str, Any]] = read(Path(__file__).parent / "jobs" / f"{NAME}.yaml").root
NODES: Final = tuple(
    nodes_of_groups([Group("thing", 2, 2), Group("edge", 2, 1), Group("fog", ["hub"]), Group("cloud", ["cloud"])])
)
ENTRIES: Final = tuple(node.name for node in NODES if node.tier == "thing")
"""The devices, whose tier is called "thing"."""
HELPERS: Final = ("cloud-1", *(node.name for node in NODES if node.tier != "thing"))
FLEET: Final = replace(
    serving.FLEET,
    node=NodeModel(flops=1e8),
    cloud=NodeModel(flops=1e9),
    tiers={"thing": TierModel(node=NodeModel(flops=5e6)), "edge": TierModel(node=NodeModel(flops=2e7))},
)
"""One input row takes 0.2 s on a device and 0.05 s on its site's edge node. A round trip to the cloud takes 0.2 s."""
PRIVATE_ENTRY: Final = ENTRIES[-1]
ROW_POLICIES: Final = RowPolicies(
    rows_to=NodeAllowList(sites=("site-2",)), activations_to=NodeAllowList(sites=("site-2", "hub"), nodes=("cloud-2",))
)
"""Where PRIVATE_ENTRY may send its inputs and activations.

It leaves no spare helper for the first and for the longest chains.
"""
CUTS: Final = ("auto", "b2", "input,b2", "auto", "b1,b2,b3", "input", "b1,b3")
ROW_BYTES: Final = 4 * INPUT.shape[1]
"""The size of one input row in float32."""
ROW_POOL_SIZE: Final = 6
"""The requests to one device are drawn from this many rows."""
FINGERPRINT_BYTES: Final = 16
"""A row or its activations are recognised in a message by this many leading bytes."""
MAX_PENDING_MESSAGES: Final = 8 * MAX_BATCHES_IN_FLIGHT


def has_mild_faults(seed: int) -> bool:
    return seed % 3 == 0


def has_small_nodes(seed: int) -> bool:
    """Whether no node has room for more than three of the four blocks, so that rollouts compare and swap in place."""
    method = method_section(seed)
    return method["cut"] == "auto" and not method["fallback"] and not has_mild_faults(seed)


def split_schedule(seed: int) -> Schedule:
    """Draw the faults for a seed.

    A mild schedule drains a helper and may restart the coordinator. Any other has 1 to 4 faults or a burst of them.
    """
    if has_mild_faults(seed):
        drains = random_schedule(seed, HELPERS, horizon_s=HORIZON_S, faults=1, max_duration_s=40.0, kinds=("drain",))
        restarts = random_schedule(-seed, (), horizon_s=HORIZON_S, faults=seed // 3 % 2, kinds=("kill_coordinator",))
        return Schedule([*drains.faults, *restarts.faults])
    nodes = (*ENTRIES, *HELPERS, *HELPERS)  # a helper is hit twice as often as an entry
    sites = ("site-1", "site-2", "hub")
    return random_schedule(
        seed,
        nodes,
        horizon_s=HORIZON_S,
        faults=seed % 5 or BURST_FAULT_COUNT,
        max_duration_s=25.0,
        kinds=serving.FAULT_KINDS,
        sites=sites,
    )


def method_section(seed: int) -> dict[str, Any]:
    """Return the job's `method` section for a seed."""
    method = {"cut": CUTS[seed % len(CUTS)], "fallback": seed % 2 == 0, "exits": "all" if seed // 2 % 2 else "none"}
    return {**JOB["method"], **method}


class SplitClientOracle(ClientOracle):
    """Simulates the clients and checks their replies, and checks that no private data reaches a forbidden node."""

    client_count = 5
    deadline_s = JOB["method"]["deadline_s"]

    def __init__(
        self,
        world: Simulation,
        job: str,
        versions: Sequence[StandinBlocks],
        good_versions: Mapping[int, bytes],
        faults: Sequence[Fault],
    ) -> None:
        """Start the clients. `faults` is the schedule's list, which grows with each event that amounts to a fault."""
        rng = random.Random(f"rows-{world.seed}")
        method = method_section(world.seed)
        exits = EXITS if method["exits"] == "all" else ()
        self._fallback = method["fallback"]
        modulo_64 = bytes(range(64)) * 4
        self._rows = {
            node: [rng.randbytes(ROW_BYTES).translate(modulo_64) for _ in range(ROW_POOL_SIZE)] for node in ENTRIES
        }
        """The pool of inputs for each entry. Their bytes are kept small, so that they decode to finite floats."""
        rows = [row for pool in self._rows.values() for row in pool]
        self._traces = {
            version: {row: versions[version - 1].trace(row, exits) for row in rows} for version in good_versions
        }
        """For each good version and input row, the activations after each block, followed by the scores."""
        inputs = [row[:FINGERPRINT_BYTES] for row in self._rows[PRIVATE_ENTRY]]
        activations = [
            activation[:FINGERPRINT_BYTES]
            for traces in self._traces.values()
            for row in self._rows[PRIVATE_ENTRY]
            for activation in traces[row][:-1]
        ]
        restricted_data = ((ROW_POLICIES.rows_to, inputs), (ROW_POLICIES.activations_to, activations))
        self._forbidden_fingerprints = {
            name: [
                fingerprint
                for allow_list, fingerprints in restricted_data
                if allow_list is not None and not allow_list.allows(name, node.profile.site)
                for fingerprint in fingerprints
            ]
            for name, node in world.nodes.items()
        }
        self.fetching_at: dict[str, float] = {}
        """The last time at which each node lacked a block of its active version, and so could not fall back."""
        super().__init__(world, job, ENTRIES, good_versions, faults)

    def check_for_leak(self, topic: str, payload: bytes) -> None:
        node = topics.parse(topic).target
        # Payloads of the size of a block's file, or larger, are not searched.
        if len(payload) < BLOCK_BYTES and any(
            fingerprint in payload for fingerprint in self._forbidden_fingerprints.get(node, ())
        ):
            self._record_violation(f"rows of {PRIVATE_ENTRY} against its policy", node, topic)

    def _draw_request(self, rows: int) -> tuple[str, InferTensor, str]:
        node = self._rng.choice(ENTRIES)
        data = b"".join(self._rng.choices(self._rows[node], k=rows))
        return (
            node,
            InferTensor(INPUT.name, "FP32", (rows, *INPUT.shape[1:]), data),
            self._rng.choice(("", f"r{self.sent_count}")),
        )

    def _expected_outputs(self, version: int, request: InferRequest) -> InferTensors:
        (tensor,) = request.inputs
        scores = b"".join(
            self._traces[version][bytes(tensor.data[offset : offset + ROW_BYTES])][-1]
            for offset in range(0, len(tensor.data), ROW_BYTES)
        )
        return (InferTensor(OUTPUT.name, "FP32", (tensor.shape[0], *OUTPUT.shape[1:]), scores),)

    def _may_fail(self, node: str) -> bool:
        """Whether the faults so far excuse a failed request to this entry.

        If it can fall back, only a pause of the job or a fault that stops the entry itself does. Otherwise any fault
        does, except those of other entries, a restart of the coordinator, and a single drain that leaves the entry a
        spare helper. The excuse lasts until RECOVERY_LIMIT_S after the end of the last fault.
        """
        last_fetching_at = self.fetching_at.get(node, -RECOVERY_LIMIT_S)
        can_fall_back = self._fallback and self._world.kernel.now > last_fetching_at + self.deadline_s + 1.0
        if can_fall_back:
            return super()._may_fail(node)
        elapsed_s = self._world.kernel.now - self._started_at
        started_faults = [fault for fault in self._faults if fault.at <= elapsed_s + 1e-6]
        harmful = [
            fault
            for fault in started_faults
            if fault.kind != "kill_coordinator" and (fault.node not in ENTRIES or fault.node == node)
        ]
        if len(harmful) == 1 and harmful[0].kind == "drain" and node not in (PRIVATE_ENTRY, harmful[0].node):
            return False
        return bool(harmful) and any(
            elapsed_s < fault.at + fault.seconds + RECOVERY_LIMIT_S for fault in started_faults
        )


class SplitServingRun(ServingRun):
    """One run of a split serving job under a schedule of faults, and under the other events that its seed draws."""

    name = NAME
    flaws = ("broken", "damaged")
    """The ways in which a version can be bad: it does not load, or its file on the coordinator's disk is corrupt."""
    small_node_counts = (0,)
    corruptible_nodes = (*ENTRIES, *HELPERS)

    def __init__(self, seed: int, schedule: Schedule, sealed: bool = False) -> None:
        self._method = method_section(seed)
        self._event_rng = random.Random(f"split-{seed}")
        self._versions: list[StandinBlocks] = []
        self._pending_events = 0
        """Events that are still to come."""
        # The rollout policy. `canary` is the fraction of the nodes that try a new version first, and `min_agreement`
        # the fraction of its answers that must match those of the old one.
        policy = {
            "canary": 0.5 if self._method["fallback"] or seed // 4 % 2 else 0.0,
            "min_requests": 8,
            "min_agreement": 0.0,
            "load_timeout_s": 90.0,
        }
        super().__init__(seed, Schedule(list(schedule.faults)), {**JOB, "method": self._method}, policy, sealed)
        self._older_journal = copy.deepcopy(self.world.coordinator.rows)  # `rows` is the content of the journal
        self._may_forget_until_s = 0.0
        """A rollout that began before this elapsed time may be forgotten with the lost journal."""
        events: list[Callable[[], None]] = [
            self._change_link,
            self._change_link,
            self._drain_battery,
            self._lose_journal,
        ]
        if not has_mild_faults(seed):
            events += [self._remove_helper, self._revoke_right, self._swap_role]
        for event in self._event_rng.sample(events, self._event_rng.randrange(4)):
            self._schedule_event(self._event_rng.uniform(10.0, HORIZON_S), event)
        self._schedule_event(self._event_rng.uniform(0.0, 10.0), self._copy_journal)
        self._inspect_hosts()

    def _new_world(self, seed: int, sealed: bool) -> Simulation:
        world = Simulation(NODES, FLEET, standin_backend, seed=seed, sealed=sealed)
        world.nodes[PRIVATE_ENTRY].profile = replace(world.nodes[PRIVATE_ENTRY].profile, rows=ROW_POLICIES)
        memory = SERVING_WORKER_BYTES + int(3.8 * BLOCK_BYTES)
        for node in world.nodes.values() if has_small_nodes(seed) else ():
            node.profile = replace(node.profile, memory_bytes=memory, memory_free_bytes=memory)
        return world

    def _new_clients(self, good_versions: Mapping[int, bytes]) -> ClientOracle:
        self._client_oracle = SplitClientOracle(self.world, self._job, self._versions, good_versions, self._faults)
        return self._client_oracle

    def _add_version(self, flaw: str) -> bytes:
        """Register the next version of the model, which is named "m", and return the file of the whole model."""
        flawed_block = self._rng.choice(("b1", "b3", "head"))
        blocks = StandinBlocks(self._rng, flawed_block, flaw)
        self._versions.append(blocks)
        self.world.coordinator.add_export("m", blocks.export, blocks.contents)
        if flaw == "damaged":
            digest = blocks.export.blocks[flawed_block].digest
            self.world.coordinator.files.contents[digest] = b"?" + blocks.blocks[flawed_block][1:]
        return blocks.full_model

    def _on_message(self, topic: str, payload: bytes) -> None:
        self._client_oracle.check_for_leak(topic, payload)

    # -- events beside the faults --------------------------------------------------------------

    def _schedule_event(self, seconds: float, event: Callable[[], object]) -> None:
        """Run an event after `seconds`, or later if the coordinator is down or does not know the job by then."""

        def fire() -> None:
            self._pending_events -= 1
            core = self.world.coordinator.core
            if self.world.coordinator.alive and core is not None and self._job in core.job_table:
                event()
            else:
                self._schedule_event(1.0, event)

        self._pending_events += 1
        self.world.kernel.after(seconds, fire)

    def _record_fault(self, kind: FaultKind, node: str, seconds: float) -> None:
        """Record an event as a fault, so that the clients' oracle allows for it."""
        self._faults.append(Fault(self._elapsed_s, kind, node, seconds))

    def _change_link(self) -> None:
        """Change, for good, the latency of the bridge between a site's message broker and the cloud's."""
        bridge = self.world.broker.bridges[self._event_rng.choice(("site-1", "site-2"))]
        bridge.link = bridge.normal_link = replace(bridge.link, latency_s=self._event_rng.choice((0.002, 0.25)))

    def _drain_battery(self) -> None:
        self.world.nodes[self._event_rng.choice((*ENTRIES, "edge-1"))].battery = 0.1

    def _copy_journal(self) -> None:
        """Copy the journal to restore later, unless it may hold a drain or pause that nothing would undo again."""
        if not any(fault.kind in ("drain", "pause") and fault.at <= self._elapsed_s for fault in self._faults):
            self._older_journal = copy.deepcopy(self.world.coordinator.rows)

    def _lose_journal(self) -> None:
        """Restart the coordinator with an empty or older journal, and register any lost versions again at once.

        This is postponed while the job is paused, because nothing here would resume it.
        """
        if self.world.status(self._job)["state"] != RUNNING or not any(self._workers()):
            self._schedule_event(5.0, self._lose_journal)
            return
        coordinator = self.world.coordinator
        self._may_forget_until_s = self._elapsed_s + RECOVERY_LIMIT_S
        coordinator.kill()
        lost = self._event_rng.random() < 0.5
        coordinator.rows = {} if lost else copy.deepcopy(self._older_journal)
        coordinator.boot()
        self._record_fault("kill_coordinator", "", 0.0)
        if lost:
            for version, blocks in enumerate(self._versions, 1):
                contents = [blocks.full_model] if self._flaws[version] == "damaged" else blocks.contents
                coordinator.add_export("m", blocks.export, contents)

    def _remove_helper(self) -> None:
        node = self.world.nodes[self._event_rng.choice(HELPERS)]
        node.power_loss(silent=False)
        self._record_fault("kill_agent", node.name, 15.0)
        self._schedule_event(5.0, partial(self.world.coordinator.request, "node.rm", node=node.name))
        self._schedule_event(15.0, node.boot)

    def _revoke_right(self) -> None:
        self._set_temporarily(self._event_rng.choice(HELPERS), {"rights": ["aggregate"], "without": ["see_samples"]})

    def _swap_role(self) -> None:
        """Turn a device into an edge node for a while, or the other way round."""
        name = self._event_rng.choice((ENTRIES[0], "edge-1"))
        self._set_temporarily(name, {"tier": "edge" if name in ENTRIES else "thing"})

    def _set_temporarily(self, name: str, change: dict[str, Any]) -> None:
        profile = self.world.nodes[name].profile
        seconds = self._event_rng.uniform(1.0, 25.0)
        original_settings = {
            "node": name,
            "tier": profile.tier,
            "site": profile.site,
            "rights": ["aggregate", "see_samples"],
        }
        self._record_fault("stop", name, seconds + 5.0)
        self.world.coordinator.request("node.set", **original_settings | change)
        self._schedule_event(seconds, lambda: self._retry_request("node.set", original_settings))

    def _retry_request(self, command: str, arguments: dict[str, Any]) -> None:
        if self.world.coordinator.request(command, **arguments).exit_code:
            self._schedule_event(1.0, lambda: self._retry_request(command, arguments))

    # -- the operator --------------------------------------------------------------------------

    # The operator is a generator. Each yield waits a second, and says for what.

    def _operate(self) -> Iterator[str]:
        """Act as in `ServingRun`, but wait until a restarted coordinator knows the job again."""
        for wait_reason in super()._operate():
            yield wait_reason
            while (core := self.world.coordinator.core) is None or self._job not in core.job_table:
                yield "the job is not taken over"

    def _roll_out(self, version: int) -> Iterator[str]:
        began_s = self._elapsed_s
        violation_count = len(self.violations)
        yield from super()._roll_out(version)
        if began_s < self._may_forget_until_s:
            del self.violations[violation_count:]

    def _request_until_accepted(self, command: str, **arguments: Any) -> Iterator[str]:
        for wait_reason in super()._request_until_accepted(command, **arguments):
            yield wait_reason
            # After the loss of the journal, the rollout that this request would abort or roll back may be forgotten.
            if self._may_forget_until_s and command == "rollout.steer":
                return

    def _serving_state(self) -> ServingJobState:
        core = self.world.coordinator.core
        state = core.job_table[self._job].job.serving if core is not None else None
        assert state is not None
        return state

    # -- the checks ----------------------------------------------------------------------------

    def _workers(self) -> Iterator[tuple[str, Host, Deployment]]:
        """Yield (node, host, what the coordinator has told it to serve) for each running worker of the job."""
        for name, node in self.world.nodes.items():
            core = node.workers[self._job].core if self._job in node.workers else None
            if (
                core is not None
                and core.host is not None
                and core.desired is not None
                and core.desired.deployment is not None
            ):
                yield name, core.host, core.desired.deployment

    def _inspect_hosts(self) -> None:
        """Check the hosts every second, even while the operator waits for the coordinator."""
        self.world.kernel.after(1.0, self._inspect_hosts)
        for name, host, deployment in self._workers():
            if (pending_count := len(host.outbox.pending_sends())) > MAX_PENDING_MESSAGES:
                # One violation is kept of each kind, and "letters" is the kind for too many messages.
                self._client_oracle.violations.setdefault("letters", f"{name} keeps {pending_count} messages")
            split = deployment.active.split
            if split is not None and len(split.stored_blocks) < len(split.blocks):
                self._client_oracle.fetching_at[name] = self.world.kernel.now

    def _convergence_problem(self) -> str | None:
        """Describe how the job differs from its expected final state, or return None if it has reached it."""
        if self._pending_events:
            return "an event is still to come"
        stable = self._stable_version()
        cut_state = self._serving_state().split_state
        serving_status = self.world.coordinator.ask(ReadJob(self._job)).serving
        assert cut_state is not None and serving_status is not None
        servers = {server.node: server for server in serving_status.nodes}
        for name in ENTRIES:
            server = servers.get(name)
            if (
                server is None
                or server.cut is None
                or not server.cut.settled
                or {server.version, self.clients.versions.get(name)} != {stable}
            ):
                return f"{name} has not settled on version {stable}: {server}"
        choices = [cuts.versions for cuts in cut_state.entries.values()]
        if any(list(by_version) != [stable] or by_version[stable].older_chains for by_version in choices):
            return f"old chains stay: {choices}"
        chosen = [chain for by_version in choices for chain in by_version[stable].chains]
        for name, host, deployment in self._workers():
            # `partners` has the tasks that exchange messages with another task.
            if deployment.is_helper and deployment.task not in cut_state.index.partners:
                return f"{name} helps no entry"
            if reason := _leftover_problem(host, deployment, chosen, cut_state.plan.fallback):
                return f"{name} {reason}"
        return None


def _leftover_problem(host: Host, deployment: Deployment, chosen: Sequence[SegmentChain], fallback: bool) -> str | None:
    """Describe the chains or loaded models that a node has beyond its part in the chosen chains, or return None."""
    task = deployment.task
    version = chosen[0].version
    expected_chains = {chain for chain in chosen if task in chain.tasks}
    if fallback and not deployment.is_helper:
        expected_chains.add(SegmentChain(task, version))
    # A release is one version of the model, as this node must run it.
    deployed_chains = {
        release.version: set(release.split.chains) for release in deployment.releases if release.split is not None
    }
    if deployed_chains != {version: expected_chains}:
        return f"is told {deployed_chains}, not {expected_chains}"
    # The host holds one ref for each loaded inference session. It needs one for each run of blocks that it computes,
    # and one more for a block whose running time it measures again.
    sessions = len({chain.blocks_of(task, len(CUT_POINTS)) for chain in expected_chains}) + 1
    return f"has loaded {len(host.refs)} sessions, and needs {sessions}" if len(host.refs) > sessions else None
