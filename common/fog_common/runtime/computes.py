"""The end of an op in a host: its outputs get refs, and its task an event."""

from __future__ import annotations

from typing import Any

from fog_common.runtime.effects import Compute
from fog_common.runtime.faults import Faults
from fog_common.runtime.host_state import HostState
from fog_common.runtime.machine import Failed, Numbers, Ran, Ref


def ran(hosted: HostState, compute: Compute, outputs: dict[str, Any], numbers: Numbers, seconds: float) -> Ran:
    """Store the outputs of an op that is done; returns its event."""
    task, result = hosted.tasks.get(compute.task), None
    refs: dict[str, Ref] = {}
    if task is not None and task.epoch == compute.epoch:
        for name, value in outputs.items():
            if name == "result" and compute.argument is not None:
                result = value
                continue
            refs[name] = handle = compute.into.get(name) or hosted.refs.invent()
            if name not in compute.into:
                hosted.refs.store(compute.task, handle, value)
    return Ran(compute.tag, refs, numbers, seconds, result)


def end(hosted: HostState, compute: Compute, event: Ran | Failed) -> None:
    """Give the event to the task, unless that has cancelled the op or gone back, and note it for the task's present round."""
    hosted.refs.spend(compute.refs.values())
    task = hosted.tasks.get(compute.task)
    if task is None or task.epoch != compute.epoch or task.computing.pop(compute.serial, None) is None:
        return
    if compute.serial in task.cancelled:
        task.cancelled.discard(compute.serial)
        return
    faults = hosted.faults.setdefault(compute.task, Faults())
    if isinstance(event, Ran):
        faults.ran(compute.op, task.machine.progress())
    else:
        faults.failed(compute.op, task.machine.progress(), event.why)
        hosted.change(urgent=True)
    hosted.post(compute.task, event)
