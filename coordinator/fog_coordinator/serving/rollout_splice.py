"""Copies a version of `baseline`, and gives some of its machines what an earlier version has for them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.files.store import FileStore, load_file
from fog_common.wire import tensors
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.monitoring import FaultTest
from fog_coordinator.registry.baseline_report import baseline_report
from fog_coordinator.registry.photo_baseline_report import photo_baseline_report
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.models.baseline import BASELINES_TENSOR, Coverage, FleetBaselines, MachineBaseline, read_baselines
from fog_learning.models.photo_baseline import PHOTO_BASELINES_TENSOR, Camera, PhotoBaselines, read_photo_baselines

_Machine = TypeVar("_Machine", MachineBaseline, Camera)


def baselines_in(version: ModelVersion, content: tensors.Buffer) -> FleetBaselines | PhotoBaselines:
    card = version.card
    if not (card and card.inputs and traits_of(card.model.get("name")).learns_machines):
        raise Refused(f"{version.ref} has no baseline for each machine")
    if base := frozen_base_of(card.model):
        return read_photo_baselines(version.ref, content, base.pinned.feature_shape)
    return read_baselines(version.ref, content, card.inputs)


def splice(store: FileStore, old: ModelVersion, new: ModelVersion, lost: Sequence[FaultTest]) -> ModelVersion:
    """Store the copy's file, and return its record for the registry. Raises FogError or OSError."""
    content = load_file(store, new.source)
    before, model = baselines_in(old, load_file(store, old.source)), baselines_in(new, content)
    assert old.card and old.card.inputs and new.card and new.card.inputs
    old_inputs, inputs = old.card.inputs, new.card.inputs
    bases = [base and base.pinned for base in map(frozen_base_of, (old.card.model, new.card.model))]
    if (old_inputs.shape, old_inputs.features, bases[0]) != (inputs.shape, inputs.features, bases[1]):
        raise Refused("the versions take different inputs")
    if isinstance(before, FleetBaselines) and isinstance(model, FleetBaselines):
        if before.conditions != model.conditions:
            raise Refused("the versions have different conditions")
        kept = [
            replace(each, own=before.baseline_of(each), uses_own=True)
            for each in (MachineBaseline("", Coverage(), before.optional), *before.machines)
        ]
        machines = _with_kept(model.machines, kept, lost)
        optional = {*model.optional}.union(*(each.lacks for each in machines))
        count = model.machine_count + len(machines) - len(model.machines)
        model = replace(model, machines=machines, optional=tuple(sorted(optional)), machine_count=count)
        tensor, report = BASELINES_TENSOR, baseline_report(model, inputs.features, new.rounds)
    else:
        assert isinstance(before, PhotoBaselines) and isinstance(model, PhotoBaselines)
        cameras = [replace(each, scenes=before.base_of(number)) for number, each in enumerate(before.cameras, 1)]
        unlearned = Camera("", 0, scenes=before.scenes_of(0))
        model = replace(model, cameras=_with_kept(model.cameras, [unlearned, *cameras], lost))
        tensor, report = PHOTO_BASELINES_TENSOR, photo_baseline_report(model, new.rounds)
    encoded = msgspec.msgpack.encode(model)
    entries = (
        (name, dtype, (len(encoded),), encoded) if name == tensor else (name, dtype, shape, buffer)
        for name, dtype, shape, buffer in tensors.unpack(content)
    )
    content = bytes(tensors.pack(entries, tensors.metadata(content)))
    try:
        baselines_in(new, content)
    except ConfigError:
        raise Refused("one version has no room for all the baselines") from None
    return replace(
        new,
        source=store.put(content),
        parent=new.ref,
        report=report,
        metrics={},
        tags=(),
        exports={},
        failed={},
        set_aside=msgspec.UNSET,
    )


def _with_kept(new: Sequence[_Machine], old: Sequence[_Machine], lost: Sequence[FaultTest]) -> tuple[_Machine, ...]:
    """`old` begins with what holds for an unlearned machine."""
    by_name = {each.name: each for each in new}
    for test in lost:
        if not (test.old_machine or test.new_machine) or test.old_machine >= len(old) or test.new_machine > len(new):
            raise Refused(f"neither version has learned the machine of alarm {test.alarm}")
        kept = old[test.old_machine]
        name = new[test.new_machine - 1].name if test.new_machine else kept.name
        by_name[name] = replace(kept, name=name)
    return tuple(by_name.values())
