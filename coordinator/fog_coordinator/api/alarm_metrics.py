"""The Prometheus samples of machines, their alarms, and the messages about them."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import get_args

from fog_common.telemetry.metrics import MAX_EXPORTED_MACHINES, Samples, add_sample
from fog_common.wire.api.alarms import AlarmKind, Machine, MachineState
from fog_coordinator.api.alarms import machine_list
from fog_coordinator.core import Core


def add_alarm_samples(samples: Samples, core: Core, now: float) -> None:
    add = partial(add_sample, samples)

    for address, waiting, problem in core.alarms.notifier.backlogs():
        add("fog_notifications_waiting", waiting, address)
        add("fog_notifications_failing", bool(problem), address)
    listed, records = machine_list(core, now, core.alarms.conditions), core.alarms.records.open_records()
    if not listed.machines and not records:
        return
    states, kinds = Counter(each.state for each in listed.machines), Counter(each.kind for each in records)
    for state in get_args(MachineState):
        add("fog_machines", states[state], state)
    for kind in get_args(AlarmKind):
        add("fog_open_alarms", kinds[kind], kind)
    ongoing = {(each.machine, each.model) for each in records if each.is_from_model and each.may_recur(listed.now)}

    def is_in_alarm(machine: Machine) -> bool:
        """A provisional alarm must not reach a phone through an alert rule either."""
        watch = core.alarms.watches.running(machine.model)
        if machine.learning and watch and not watch.notify_provisional:
            return False
        return machine.state == "alarm" or (machine.machine, machine.model) in ongoing

    def rank(machine: Machine) -> tuple[bool, ...]:
        """Silenced machines never displace one that would alert. Among equals, the list has the worst state first."""
        is_fine = machine.state == "normal" and not machine.open_alarms
        return is_fine, machine.silenced_until is not None, not is_in_alarm(machine)

    for machine in sorted(listed.machines, key=rank)[:MAX_EXPORTED_MACHINES]:
        labels = (machine.job, machine.node, machine.site, machine.machine)
        add("fog_machine_state", 1, *labels, machine.state)
        add("fog_machine_in_alarm", is_in_alarm(machine), *labels)
        add("fog_machine_open_alarms", machine.open_alarms, *labels)
        add("fog_machine_silenced", machine.silenced_until is not None, *labels)
        add("fog_machine_score", machine.score, *labels)
