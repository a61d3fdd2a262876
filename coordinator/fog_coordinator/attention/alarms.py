"""Finds what needs attention about machines: their alarms, and everything that would keep an alarm from a person."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from fog_common.wire.api.alarms import MODEL_KINDS, Alarm, Machine
from fog_common.wire.api.attention import AttentionItem, Severity
from fog_common.wire.api.requests import ListAlarms
from fog_common.wire.text import duration_words
from fog_coordinator.alarms.consent import raises_alarms
from fog_coordinator.api.alarms import list_alarms, list_machines
from fog_coordinator.attention.wording import NextStep, capitalised, item, names
from fog_coordinator.core import Core
from fog_coordinator.watching.status import refit_problems, watch_problems

MAX_ALARMS: Final = 5
MAX_SILENCES: Final = 5
_STATES: Final[dict[str, tuple[Severity, str]]] = {
    "alarm": ("warning", "Still in alarm, although that was closed"),
    "unwatched": ("problem", "Not watched"),
    "unknown": ("warning", "State unknown"),
    "withheld": ("warning", "No alarm would be shown"),
    "unsettled": ("warning", "Unsettled"),
    "unlearned": ("warning", "Not learned"),
    "partial": ("waiting", "Partly watched"),
    "learning": ("waiting", "Still learning, so no alarm is final"),
    "starting": ("waiting", "Not watched yet"),
}


def alarm_items(core: Core, now: float) -> Iterator[AttentionItem]:
    """Yield the open alarms first."""
    listed = list_alarms(core, now, ListAlarms(limit=MAX_ALARMS))
    yield from (_alarm_item(core, alarm) for alarm in listed.alarms)
    closed_drift = [each for each in core.alarms.records.ongoing() if each.drift and each.verdict]
    yield from (_alarm_item(core, record.to_api()) for record in closed_drift[:MAX_ALARMS])
    if hidden := listed.total - len(listed.alarms):
        text = f"{hidden} more {'alarm is' if hidden == 1 else 'alarms are'} open."
        yield item("alarm", "problem", text, NextStep("List them.", "fogctl alarms"))
    for address, count, problem in core.alarms.notifier.failures():
        step = NextStep("Check the service, and `notify` in the coordinator's configuration.", "fogctl alarms test")
        text = f"Messages do not reach address {address}, with {count} waiting: {problem}"
        yield item("notification", "problem", text, step)
    yield from _watch_items(core)
    machines = list_machines(core, now)
    yield from _machine_items(core, machines.machines)
    for silence in machines.silences[:MAX_SILENCES]:
        subject = silence.machine or f"the site {silence.site}"
        text = f"{silence.user} has silenced {subject} for another {duration_words(silence.until - machines.now)}"
        step = NextStep("It ends by itself, or with `fogctl alarms silence --end`.")
        yield item("silence", "waiting", f"{text}: {silence.note}" if silence.note else text, step)


def _watch_items(core: Core) -> Iterator[AttentionItem]:
    watches = core.alarms.watches.by_model
    served = (job.serving.model for job in core.job_table.source_jobs if job.serving)
    for model in sorted({*watches, *served}):
        watch = watches.get(model)
        is_stopped = watch and watch.stopped_at is not None
        step = NextStep(
            "Mend that, and start the watch again." if is_stopped else "It goes on once that is mended.",
            "fogctl watch" if watch else "",
        )
        for text in watch_problems(core, watch) if watch else refit_problems(core, model):
            yield item("watch", "warning", f"For {model}, {text}", step, model=model)


def _alarm_item(core: Core, alarm: Alarm) -> AttentionItem:
    remarks = (
        "provisional" if alarm.provisional else "",
        f"closed as {alarm.verdict}" if alarm.verdict else "",
        "quiet now" if alarm.ended_at is not None else "",
        f"seen by {alarm.acknowledged_by}" if alarm.acknowledged_by else "",
        "silenced" if alarm.silenced else "",
    )
    place = alarm.machine if alarm.machine.startswith(alarm.node) else f"{alarm.machine} on {alarm.node}"
    needs_verdict = alarm.kind in MODEL_KINDS
    next_step = "look at it, and close it with a verdict" if needs_verdict else "it ends once that is mended"
    has_effect_text = alarm.provisional or alarm.verdict or (alarm.is_drift and alarm.effect_text)
    return item(
        "alarm",
        "warning" if has_effect_text or alarm.kind == "slow" else "problem",
        "; ".join(filter(None, (f"Alarm {alarm.number}, {place}: {alarm.text}", *remarks))),
        NextStep(
            capitalised(alarm.effect_text if has_effect_text else next_step), f"fogctl alarms show {alarm.number}"
        ),
        nodes=(alarm.node,) if alarm.node else (),
        since=alarm.started_at - core.wall_clock.offset_s,
        model=alarm.model,
    )


def _machine_items(core: Core, machines: Sequence[Machine]) -> Iterator[AttentionItem]:
    """Yield the machines that are not normal, unless an alarm or an offline node says so already."""
    recent = core.alarms.records.recent.values()
    reported = {(record.machine, record.model, record.is_from_model) for record in recent if record.is_open}
    groups: dict[tuple[str, str], list[Machine]] = {}
    for machine in machines:
        node = core.node_table.get(machine.node)
        is_offline = machine.state == "unknown" and node and node.state == "offline"
        has_alarm = (machine.machine, machine.model, machine.state in ("alarm", "unsettled")) in reported
        if (
            machine.state in _STATES
            and not (is_offline or has_alarm)
            and raises_alarms(core.job_table[machine.job].job)
        ):
            groups.setdefault((machine.state, machine.job), []).append(machine)
    for (state, job), group in groups.items():
        severity, finding = _STATES[state]
        first = group[0]
        are_alike = len(group) == 1 or (state == "learning" and len({each.reason for each in group}) == 1)
        reason = first.reason if are_alike or not first.reason else f"for {first.machine}, {first.reason}"
        text = f"{finding}: {names([each.machine for each in group])}{f' ({reason})' if reason else ''}"
        remedy = "See the state of each machine."
        if state == "unwatched":
            remedy = "If a machine is gone for good, `fogctl alarms forget` says so."
        step = NextStep(remedy, "fogctl alarms machines")
        yield item(
            "machine", severity, text, step, dict.fromkeys(each.node for each in group), model=first.model, job=job
        )
