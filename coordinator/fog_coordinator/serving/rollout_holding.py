"""Tells the gate on faults what people have decided, and holds back the machines that would lose a fault."""

from __future__ import annotations

from typing import Protocol

from msgspec.structs import replace

from fog_common.errors import FogError, Refused
from fog_common.files.store import describe_write_error
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.text import printable
from fog_coordinator.files.stored_files import StoredFiles
from fog_coordinator.registry.registrar import Registrar
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.serving.rollout_splice import splice
from fog_coordinator.serving.rollout_text import format_faults
from fog_coordinator.state.serving.rollout import MAX_REASON_CHARS, Rollout
from fog_coordinator.state.serving.rollout_faults import ConfirmedFaults, Obstacle
from fog_coordinator.state.serving.served import ServingJobState


class FaultVerdicts(Protocol):
    def faults(self, model: str) -> ConfirmedFaults: ...

    def waived_faults(self, model: str) -> list[int]: ...


class FaultKeeper:
    def __init__(
        self, verdicts: FaultVerdicts, models: ModelRegistry, registrar: Registrar, files: StoredFiles
    ) -> None:
        self.verdicts, self._models, self._registrar, self._files = verdicts, models, registrar, files
        self._unshared: dict[str, tuple[object, ModelVersion]] = {}
        """By model, what a copy was made of, and the copy. It waits until a standby coordinator has its file too."""

    def hold_back(self, now: float, serving: ServingJobState, rollout: Rollout, may_add_version: bool) -> None:
        """Let the rollout go on with a copy of its version, if that has lost faults."""
        gate = rollout.fault_gate
        if rollout.phase != "canary" or not gate or not gate.lost or gate.holding_problem:
            return
        try:
            if not may_add_version:
                raise Refused(f"the name {serving.model} belongs to {self._models.owner(serving.model)}")
            if {each.test.alarm for each in gate.lost} & {each.test.alarm for each in gate.held}:
                raise Refused("it misses the fault with the earlier baseline too")
            copy = self._copy(serving, rollout, gate.lost)
        except (FogError, OSError) as error:
            text = (
                f"the coordinator's disk: {describe_write_error(error)}" if isinstance(error, OSError) else str(error)
            )
            gate.holding_problem = printable(text, MAX_REASON_CHARS)
            return
        if self._files.shared_store is None or self._files.shared_store.is_shared(copy.source.digest):
            del self._unshared[serving.model]
            self._models.set_aside(serving.model, rollout.new_version, "it misses a confirmed fault")
            rollout.continue_with(self._registrar.add(now, copy).number)

    def _copy(self, serving: ServingJobState, rollout: Rollout, lost: list[Obstacle]) -> ModelVersion:
        if not all(each.machine for each in lost):
            raise Refused("the coordinator has no record of that fault")
        if serving.active.export.precision != "float32":
            raise Refused("the job does not serve float32")
        if any(each.node in rollout.lagging for each in lost):  # it has numbered the machines of another version
            raise Refused("its node is behind")
        numbers = rollout.old_version, rollout.new_version
        origin, copy = self._unshared.get(serving.model, (None, None))
        if copy is None or origin != (numbers, lost) or not self._files.has(copy.source):
            old, new = (self._models.resolve(f"{serving.model}:{number}") for number in numbers)
            copy = splice(self._files.store, old, new, [each.test for each in lost])
            copy = replace(copy, reason=f"it keeps the baseline of {old.ref} for {format_faults(lost)}")
            self._unshared[serving.model] = (numbers, lost), copy
        return copy
