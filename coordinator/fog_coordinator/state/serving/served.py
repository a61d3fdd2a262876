"""What a job serves, as the journal has it. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import EarlyExit, Export, Release
from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS, Finite, NonNegativeInt
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.splits import SplitState
from fog_learning.serving.inference.split_settings import blocks_memory_bytes


class ServedVersion(Struct, frozen=True):
    """A version of a model in one precision, with all that nodes are told of it."""

    version: NonNegativeInt
    export: Export
    scales: Annotated[dict[Id, Scale], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """Node -> its numbers, for `Signature.own_scale`."""
    adopted_view: NonNegativeInt = 0
    """View of the node's table from which it was taken over; 0: it is of the registry."""
    exits: Annotated[tuple[EarlyExit, ...], Meta(max_length=MAX_ITEMS)] = ()

    def has_scale_for(self, node: str) -> bool:
        """Whether the scale of the node's rows is known."""
        return not self.export.signature.own_scale or node in self.scales

    def release(self, node: str) -> Release:
        """The version as one node is told it: with no numbers of another node."""
        return Release(self.version, self.export, self.scales.get(node), exits=self.exits)


class NodeMemory(Struct, frozen=True):
    """How a node that runs the whole model differs from the job and from the estimate."""

    max_batch: NonNegativeInt = 0
    """0: the job's."""
    version: NonNegativeInt = 0
    extra_bytes: Finite = 0.0
    """By so much the worker's peak with `version` was above the estimate; negative if it was below."""


class ServingJobState(Struct):
    """The state of a serving job: its model, the versions that its nodes hold, its rollout and its cuts."""

    model: Id
    active: ServedVersion
    rollout: Rollout | None = None
    """The present or last one."""
    other_versions: Annotated[dict[NonNegativeInt, ServedVersion], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="others"
    )
    """Its further versions, by number."""
    split_state: SplitState | None = field(default=None, name="cutting")
    """None: each node runs the model's whole file."""
    memory: Annotated[dict[Id, NodeMemory], Meta(max_length=MAX_FLEET_ITEMS)] = {}

    @property
    def all_versions(self) -> tuple[ServedVersion, ...]:
        """Versions that any node may have to load."""
        return (self.active, *self.other_versions.values())

    @property
    def attempt(self) -> int:
        return 0 if self.rollout is None else self.rollout.attempt

    def split_bytes(self, task: str, is_entry: bool) -> int:
        """Memory for a task's blocks of the largest version, in a job whose model is cut."""
        assert self.split_state is not None
        split = self.split_state.entry_split if is_entry else self.split_state.segment_split
        return max(
            blocks_memory_bytes(served.export, split(task, served.version, served.export).blocks)
            for served in self.all_versions
        )

    @property
    def is_cut(self) -> bool:
        return self.split_state is not None and self.split_state.plan.is_cut

    def full_model_bytes(self, memory: NodeMemory, max_batch: int) -> int:
        """Memory for the largest whole version while it answers, and for one more that is loaded beside it."""
        rows = memory.max_batch or max_batch

        def two_sessions_bytes(served: ServedVersion) -> int:
            peak, parts = served.export.session_bytes(rows), served.export.memory
            extra = int(memory.extra_bytes) if served.version == memory.version else 0
            serving_bytes = min(peak, parts.held_bytes + rows * parts.row_bytes) if parts else peak
            return max(0, peak + extra + min(serving_bytes + max(0, extra), peak + extra))

        return max(map(two_sessions_bytes, self.all_versions))

    def versions_of(self, node: str) -> tuple[int, ...]:
        """Those that the entry on a node is told to load."""
        return (
            (self.active.version,) if self.rollout is None else tuple(filter(None, self.rollout.versions_for(node)[:2]))
        )

    def release(self, version: int, node: str) -> Release:
        return self.other_versions.get(version, self.active).release(node)

    def sync_with_rollout(self) -> None:
        """Make the rollout's stable version the active one, and drop those that it needs no more."""
        assert self.rollout is not None
        needed = self.rollout.needed_versions()
        self.other_versions = {served.version: served for served in self.all_versions if served.version in needed}
        self.active = self.other_versions.pop(self.rollout.stable_version)
