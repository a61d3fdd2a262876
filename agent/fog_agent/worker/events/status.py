"""The retained status of a source, which says whether source and model are alive, and what the model now answers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from fog_agent.sources.base import MachineHealth
from fog_agent.worker.events.changes import model_outputs, verdict
from fog_agent.worker.events.messages import Answer, Topics, bounded_json
from fog_agent.worker.timestamps import iso_time
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS, SourceHealth, SourceStatus
from fog_common.wire.text import without_numbers

MAX_LISTED_SERIES: Final = 50
REPEAT_STATUS_S: Final = 10.0
"""An unchanged status is repeated this often. That shows that the node still works, and it replaces the last will of an
earlier connection, which the broker may publish long after this one has begun.
"""
_CAVEATS: Final = {"provisional": True, "partial": True, "learned": False}


class Condition(NamedTuple):
    """How source and model are doing."""

    state: SourceStatus | Literal["no_model", "standby", "stopped", "lost"]
    reason: str
    version: int | None = None

    @property
    def is_alive(self) -> bool:
        return self.state == "live"

    @property
    def without_numbers(self) -> Condition:
        return self._replace(reason=without_numbers(self.reason)) if self.reason else self


STARTING: Final = Condition("connecting", "the model is starting")
STANDBY: Final = Condition("standby", "other nodes watch its machines")
STOPPED: Final = Condition("stopped", "the job or the node's agent was stopped")
LOST: Final = Condition("lost", "the node has crashed, or has lost its power or its connection to this broker")
"""The last will."""


def condition_of(health: SourceHealth, model_problem: str | None, version: int | None) -> Condition:
    """Return the condition. If both source and model have a problem, it names the model's."""
    if model_problem == STARTING.reason:
        return STARTING
    if model_problem is not None:
        return Condition("no_model", model_problem[:MAX_PROBLEM_CHARS], version)
    if health.state == "live":
        return Condition("live", health.problem[:MAX_PROBLEM_CHARS], version)
    return Condition(health.state, health.problem[:MAX_PROBLEM_CHARS] or "the source delivers nothing", version)


def status_payload(
    topics: Topics,
    condition: Condition,
    now: float | None,
    current: Mapping[str, Answer] | None = None,
    *,
    unsettled: bool = False,
    catching_up: bool = False,
    queued: int = 0,
    dropped: int = 0,
    machines: Mapping[str, MachineHealth] | None = None,
    parts: int | None = None,
) -> bytes:
    """Return a status. `now` is None for the last will, whose time nobody knows in advance.

    `current` has the answer of each series. It is left out unless all is alive, so that an old "normal" never shows.
    """
    absent = {name: health for name, health in (machines or {}).items() if health.state != "live"}
    has_unseen = bool(machines and (absent or condition.reason or len(current or ()) < len(machines)))
    envelope = {
        "alive": condition.is_alive,
        "state": condition.state,
        "reason": condition.reason,
        "time": None if now is None else iso_time(now),
        **topics.names,
        "version": condition.version,
        "unsettled": unsettled or (condition.is_alive and has_unseen),
        "catching_up": catching_up,
        "queued": queued,
        "dropped": dropped,
        **({} if parts is None else {"parts": parts}),
    }
    if not current or not condition.is_alive:
        return bounded_json(envelope, {})
    fields = _answer_fields(current)
    is_one_of_them = bool(topics.series) or [topics.machine] == list(current)
    if "series" in fields and not is_one_of_them and len(current) + len(absent) <= MAX_LISTED_SERIES:
        fields["all_series"] = {
            name: {"alive": True, "time": iso_time(answer.time), **model_outputs(answer), **caveats(answer)}
            for name, answer in current.items()
        } | {name: {"alive": False, "state": health.state} for name, health in absent.items()}
    return bounded_json(envelope, fields)


def caveats(answer: Answer) -> dict[str, bool]:
    """Return the fields for which an answer is not to be taken as normal."""
    return {name: value for name, value in _CAVEATS.items() if answer.fields.get(name) is value}


def _answer_fields(current: Mapping[str, Answer]) -> dict[str, Any]:
    """Return the fields of the worst answer, and among equals those of the newest."""
    shown = max(reversed([*current.values()]), key=_gravity)
    reason = {"answer_reason": shown.fields["reason"]} if "reason" in shown.fields else {}  # a status has its own
    return {"answer_time": iso_time(shown.time), **reason, **shown.fields}


def _gravity(answer: Answer) -> tuple[bool, bool, bool]:
    is_anomaly, doubts = verdict(answer) is True, caveats(answer)
    return is_anomaly and "provisional" not in doubts, is_anomaly, bool(doubts)
