"""The versions of a model that a serving job serves, as the coordinator stores them in its database.

If the model is *cut*, or split across nodes, other tasks (the *segments*) compute its later blocks.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import EarlyExit, Export, Release, Signature
from fog_common.wire.serving.monitoring import DriftAcceptance
from fog_common.wire.serving.shared_memory import MemoryNeed
from fog_common.wire.types import Finite, FleetItems, FleetItemsBy, Items, NonNegativeInt, ShortStr
from fog_coordinator.state.serving.machines import MachinePlacement
from fog_coordinator.state.serving.memory import NodeMemory, need_of_all, need_of_any, two_sessions_bytes
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.splits import SplitState
from fog_learning.serving.inference.split_settings import joint_memory_bytes, streaming_bytes


class ServedVersion(Struct, frozen=True):
    """A version of a model in one precision, with everything that nodes are told about it."""

    version: NonNegativeInt
    export: Export
    scales: FleetItemsBy[Id, Scale] = {}
    """Each node's input normalisation, if every node has its own (`Signature.own_scale`)."""
    adopted_view: NonNegativeInt = 0
    """0 if this comes from the model registry. If the coordinator lost its database and recovered this from a node, it
    is the version of that node's table of where the job's tasks run. The node with the newest table wins.
    """
    exits: Items[EarlyExit] = ()
    """The rules by which a confident prediction skips the model's later blocks."""
    is_built_in: bool | UnsetType = UNSET
    """Whether foglearn wrote the graph, from a model of its own. It is unset until the registry has told."""

    def has_scale_for(self, node: str) -> bool:
        """Whether the scaling of the node's inputs is known, or not needed."""
        return not self.export.signature.own_scale or node in self.scales

    def release(self, node: str) -> Release:
        """Return the version as one node receives it, without the scaling of any other node."""
        return Release(self.version, self.export, self.scales.get(node), exits=self.exits)


class SentAcceptance(Struct, frozen=True):
    """An operator's word to one node that what it sees now is normal."""

    acceptance: DriftAcceptance
    expires_at: Finite
    """From then on the node is no longer told, since it may be seeing something that nobody has looked at."""
    request: tuple[ShortStr, ShortStr]
    """The user and the id of the request, by which a repetition is recognised."""


class ServingJobState(Struct):
    """The state of a serving job: its model, the versions that its nodes hold, its rollout and its cuts."""

    model: Id
    active: ServedVersion
    rollout: Rollout | None = None
    """The current or most recent rollout."""
    other_versions: FleetItemsBy[NonNegativeInt, ServedVersion] = field(default={}, name="others")
    """The other versions that the rollout needs, by number."""
    split_state: SplitState | None = field(default=None, name="cutting")
    """How the model is run in blocks, or None if each node runs the model's full file."""
    memory: FleetItemsBy[Id, NodeMemory] = {}
    drift_acceptances: FleetItemsBy[Id, SentAcceptance] = {}
    """The last acceptance that each node was sent."""
    machines: MachinePlacement = field(default_factory=MachinePlacement)
    refitted_nodes: FleetItems[Id] | None = None
    """The nodes that have refitted since a restore lost its served version. It is None without such a loss."""

    @property
    def all_versions(self) -> tuple[ServedVersion, ...]:
        """The versions that some node may have to load."""
        return (self.active, *self.other_versions.values())

    @property
    def signature(self) -> Signature:
        """What the active version takes and gives."""
        return self.active.export.signature

    @property
    def attempt(self) -> int:
        """A number that rises with each rollout and each retry of one, or 0 before the first."""
        return 0 if self.rollout is None else self.rollout.attempt

    def split_bytes(self, node: str, task: str) -> int:
        """Return the memory to reserve for a task's blocks, in a job whose model is split."""
        assert self.split_state is not None
        blocks = [
            (each.export, self.split_state.loaded_blocks(task, each.version, each.export)) for each in self.all_versions
        ]
        compares = self.rollout is not None and self.rollout.versions_for(node).shadow
        return joint_memory_bytes(blocks) + compares * max(streaming_bytes(export) for export, _ in blocks)

    def crowded_out(self, helper: str) -> set[int]:
        """Return the versions that a helper must not load, because its entries differ and it lacks room for both."""
        split_state, rollout = self.split_state, self.rollout
        if split_state is None or rollout is None or len(split_state.index.chains.get(helper, ())) < 2:
            return set()
        held = {
            each.version: (each.export, split_state.loaded_blocks(helper, each.version, each.export))
            for each in self.all_versions
        }
        versions = {version for version, (_, blocks) in held.items() if blocks}
        if len(versions) < 2 or joint_memory_bytes(held.values()) <= split_state.capacities.get(helper, 0):
            return set()
        return versions - {rollout.new_version if rollout.phase == "switching" else rollout.stable_version}

    @property
    def is_cut(self) -> bool:
        return self.split_state is not None and self.split_state.plan.is_cut

    @property
    def entries_can_compare(self) -> bool:
        """Whether each entry can run all of the active version by itself, as the gates of a rollout need."""
        split_state, active = self.split_state, self.active
        return split_state is None or all(
            split_state.can_run_alone(task, active.version, active.export, active.export)
            for task in split_state.entries
        )

    def may_share_process(self, versions: Sequence[ServedVersion], memory: NodeMemory) -> bool:
        """Whether the job may run in a node's shared process while that node holds `versions`.

        For a version that the registry has lost, a node's own word counts, but only for that node.
        """
        return not self.is_cut and all(
            memory.adopted_shared if served.is_built_in is UNSET else served.is_built_in for served in versions
        )

    def can_swap(self) -> bool:
        """Whether a node could swap in place. One that cannot always keeps room for a second version."""
        return self.split_state is None

    def held_versions(self, node: str) -> list[ServedVersion]:
        """Return the versions that the node has, or is to get in the rollout that is under way."""
        numbers = {*self.versions_of(node)}
        if self.rollout is not None and not self.rollout.settled:
            numbers.add(self.rollout.new_version)
        return [served for served in self.all_versions if served.version in numbers] or [self.active]

    def model_need(self, versions: Sequence[ServedVersion], memory: NodeMemory, max_batch: int) -> MemoryNeed:
        """Return the memory for the sessions on a node that holds `versions` of a model that is not cut."""
        rows, extra_bytes = memory.batch(max_batch), int(memory.extra_bytes)
        if not self.can_swap():
            return MemoryNeed(
                max(
                    two_sessions_bytes(served.export, rows, extra_bytes if served.version == memory.version else 0)
                    for served in self.all_versions
                )
            )
        need = (need_of_any if memory.swaps_in_place else need_of_all)([served.export for served in versions], rows)
        # A measured excess is expected of every version, and a saving only of the one that was measured. A frozen base
        # is counted once for all jobs that share it, so no single job may take a saving on it.
        if [served.version for served in versions] != [memory.version] or versions[0].export.parts:
            extra_bytes = max(0, extra_bytes) * (1 if memory.swaps_in_place else len(versions))
        return need._replace(alone_bytes=need.alone_bytes + extra_bytes)

    def versions_of(self, node: str) -> tuple[int, ...]:
        """Return the versions that the entry on a node is told to load: the one that answers, and any on standby."""
        if self.rollout is None:
            return (self.active.version,)
        versions = self.rollout.versions_for(node)
        return tuple(filter(None, (versions.active, versions.standby)))

    def export_of(self, version: int) -> Export:
        return self.other_versions.get(version, self.active).export

    def release(self, version: int, node: str) -> Release:
        return self.other_versions.get(version, self.active).release(node)

    def sync_with_rollout(self) -> None:
        """Make the rollout's stable version the active one, and drop the versions that it no longer needs.

        The stable version is the old one until the rollout is done, and then the new one.
        """
        assert self.rollout is not None
        needed = self.rollout.needed_versions()
        self.other_versions = {served.version: served for served in self.all_versions if served.version in needed}
        self.active = self.other_versions.pop(self.rollout.stable_version)
