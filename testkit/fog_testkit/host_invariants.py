"""Checks the invariants that the docstring of `Host` lists."""

from __future__ import annotations

from fog_common.runtime.host.host import Host


def violated_invariants(host: Host) -> list[str]:
    """Return a line for each, in which a "Save" is a checkpoint. Between two handlers the list must be empty."""
    state = host._host_state
    violations = []
    for name, task in state.tasks.items():
        pending_count = task.writes_begun - task.writes_done
        if name != task.peer.task:
            violations.append(f"{name}: its peer is {task.peer.task}")
        # A silent task still runs here, although the table lists it as not live.
        if not state.table.is_local(name) and not state.table.is_silent(task.peer):
            violations.append(f"{name}: runs here, the table has it elsewhere")
        if len(task.pending_writes) != pending_count:
            violations.append(
                f"{name}: {len(task.pending_writes)} labels on their way to the disk, {pending_count} Saves not done"
            )
        awaited_writes = [write_number for write_number, _ in task.held_commands]
        if awaited_writes and min(awaited_writes) <= task.writes_done and not state.awaits_replica(name):
            violations.append(f"{name}: a message is held back by a checkpoint that is already written")
        if awaited_writes != sorted(awaited_writes):
            violations.append(f"{name}: held messages are out of order")
        if not task.cancelled_ops <= task.running_ops.keys():
            violations.append(f"{name}: a cancelled op is not among its ops")
        if name in state.early_events:
            violations.append(f"{name}: is open, and events for it wait as if it were not")
        # `send.keep` is the label of the root's checkpoint that covers the message.
        held = [command for _, command in task.held_commands]
        if any(send.keep is None or (send.keep <= state.root_safe_label and send not in held) for send in task.spool):
            violations.append(f"{name}: its spool holds what the root has saved (up to {state.root_safe_label})")
        if task.pending_result is not None and not task.finished:
            violations.append(f"{name}: has a result and is not finished")
    epochs = {task.epoch for task in state.tasks.values()}
    if max(epochs, default=0) > state._last_epoch or len(epochs) != len(state.tasks):
        violations.append("epochs of tasks are not unique")
    return violations
