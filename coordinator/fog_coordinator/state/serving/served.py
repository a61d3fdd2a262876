"""What a job serves, as the journal has it. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import EarlyExit, Export, Release
from fog_common.wire.types import FEW, MANY, Finite, Whole
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.splits import Cutting
from fog_learning.serving.inference.split_settings import blocks_bytes


class ServedVersion(Struct, frozen=True):
    """A version of a model in one precision, with all that nodes are told of it."""

    version: Whole
    export: Export
    scales: Annotated[dict[Id, Scale], Meta(max_length=MANY)] = {}
    """Node -> its numbers, for `Signature.own_scale`."""
    adopted_view: Whole = 0
    """View of the node's table from which it was taken over; 0: it is of the registry."""
    exits: Annotated[tuple[EarlyExit, ...], Meta(max_length=FEW)] = ()

    def fits(self, node: str) -> bool:
        """Whether the scale of the node's rows is known."""
        return not self.export.signature.own_scale or node in self.scales

    def release(self, node: str) -> Release:
        """The version as one node is told it: with no numbers of another node."""
        return Release(self.version, self.export, self.scales.get(node), exits=self.exits)


class NodeMemory(Struct, frozen=True):
    """How a node that runs the whole model differs from the job and from the estimate."""

    max_batch: Whole = 0
    """0: the job's."""
    version: Whole = 0
    extra_bytes: Finite = 0.0
    """By so much the worker's peak with `version` was above the estimate; negative if it was below."""


class Serving(Struct):
    """The state of a serving job: its model, the versions that its nodes hold, its rollout and its cuts."""

    model: Id
    active: ServedVersion
    rollout: Rollout | None = None
    """The present or last one."""
    others: Annotated[dict[Whole, ServedVersion], Meta(max_length=MANY)] = {}
    """Its further versions, by number."""
    cutting: Cutting | None = None
    """None: each node runs the model's whole file."""
    memory: Annotated[dict[Id, NodeMemory], Meta(max_length=MANY)] = {}

    @property
    def held(self) -> tuple[ServedVersion, ...]:
        """Versions that any node may have to load."""
        return (self.active, *self.others.values())

    @property
    def attempt(self) -> int:
        return 0 if self.rollout is None else self.rollout.attempt

    def split_bytes(self, task: str, is_entry: bool) -> int:
        """Memory for a task's blocks of the largest version, in a job whose model is cut."""
        assert self.cutting is not None
        split = self.cutting.of_entry if is_entry else self.cutting.of_segment
        return max(blocks_bytes(served.export, split(task, served.version, served.export).blocks) for served in self.held)

    @property
    def is_cut(self) -> bool:
        return self.cutting is not None and self.cutting.plan.is_cut

    def whole_bytes(self, memory: NodeMemory, max_batch: int) -> int:
        """Memory for the largest whole version while it answers, and for one more that is loaded beside it."""
        rows = memory.max_batch or max_batch

        def both(served: ServedVersion) -> int:
            peak, parts = served.export.session_bytes(rows), served.export.memory
            extra = int(memory.extra_bytes) if served.version == memory.version else 0
            answering = min(peak, parts.held_bytes + rows * parts.row_bytes) if parts else peak
            return max(0, peak + extra + min(answering + max(0, extra), peak + extra))

        return max(map(both, self.held))

    def versions_of(self, node: str) -> tuple[int, ...]:
        """Those that the entry on a node is told to load."""
        return (self.active.version,) if self.rollout is None else tuple(filter(None, self.rollout.assignment(node)[:2]))

    def release(self, version: int, node: str) -> Release:
        return self.others.get(version, self.active).release(node)

    def follow(self) -> None:
        """Make the rollout's stable version the active one, and drop those that it needs no more."""
        assert self.rollout is not None
        needed = self.rollout.versions()
        self.others = {served.version: served for served in self.held if served.version in needed}
        self.active = self.others.pop(self.rollout.stable)
