"""`fogctl rollout` switches a serving job to another version, shows the progress, and can roll back.

Canary nodes try the new version of the model first: they "shadow" requests, that is, compute them with both versions.
A gate is a check that the new version must pass there before the other nodes switch. The coordinator drives the
rollout, and this command only starts, steers and polls it.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any, Final

from fog_common import config
from fog_common.errors import ConfigError, JobFailed, TimedOut
from fog_common.wire.api.requests import ControlRollout, ReadRollout, StartRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES, LabelGate, RolloutPolicy, RolloutStatus
from fog_common.wire.text import format_count
from fogctl.completion import job_names
from fogctl.session import Session, argument, option, switch
from fogctl.show.layout import wrap_line
from fogctl.show.output import Output, format_table, screen_width, write_warning
from foglearn import job_polling

if TYPE_CHECKING:
    from foglearn.client import Client

EPILOG: Final = (
    "Exit codes: 0 done, 1 rolled back automatically or incomplete, "
    "5 still in progress (for example, too few requests or labels to decide)."
)
DEFAULT_POLICY: Final = RolloutPolicy()
PROGRESS_INTERVAL_S: Final = 2.0
"""The shortest time between two progress notes within one phase."""
MAX_LAGGING_NODES_SHOWN: Final = 10
"""The most nodes that are listed by name as lagging behind."""


def _gate_option(metavar: str, text: str, default: float, **limits: Any) -> Any:
    """Return a typer option for the help panel on canaries and gates, with `default` appended to its help text."""
    default_text = f"{default * 100:g}%" if metavar == "N%" else f"{default:g}"
    return option(None, f"{text} (default: {default_text}).", metavar, rich_help_panel="Canary and gates", **limits)


def rollout(
    session: Session,
    model: str = argument(
        "NAME[:N|:TAG]",
        "With a version or a gate's option, roll it out. `latest`, or NAME alone, is the newest version that "
        "is not set aside. Otherwise show the last rollout.",
        default="",
    ),
    job: str = option("", "Name the serving job instead of the model.", "JOB", autocompletion=job_names),
    canary: str | None = _gate_option(
        "N%",
        "Share of the nodes that try it first, at least one; 0% skips canaries and gates",
        DEFAULT_POLICY.canary,
    ),
    min_requests: int | None = _gate_option(
        "N", "Shadowed requests needed before the gates decide", DEFAULT_POLICY.min_requests, min=1
    ),
    min_agreement: str | None = _gate_option(
        "N%", "Share of the answers that must agree with the old version", DEFAULT_POLICY.min_agreement
    ),
    max_slowdown: float | None = _gate_option(
        "FACTOR",
        "Highest ratio of the new version's p95 latency to the old one's",
        DEFAULT_POLICY.max_slowdown,
        min=0.01,
    ),
    max_more_errors: str | None = _gate_option(
        "N%", "Largest increase of the error rate over the old version", DEFAULT_POLICY.max_more_errors
    ),
    load_timeout: float | None = _gate_option(
        "SECONDS", "Time allowed for a node to fetch and load the new version", DEFAULT_POLICY.load_timeout_s, min=1
    ),
    breaking: bool = switch("Allow different inputs, outputs or classes. Canaries cannot compare such versions."),
    promote: bool = switch("Continue from the canaries to all nodes without checking the gates."),
    abort: bool = switch("Abort the rollout in progress, and return to the old version."),
    rollback: bool = switch("Roll back the last rollout, even if it has finished."),
    wait: bool | None = option(
        None, "Wait until the rollout ends (default: wait after making a change).", flag="--wait/--no-wait"
    ),
    at_most: float | None = option(
        None, "Stop waiting after this long (default: wait as long as requests or labels arrive).", "SECONDS", min=0.0
    ),
    gate: str | None = option(
        None,
        "With labels, both versions answer the labelled, held-out examples of all nodes, "
        "and sign tests decide as labels arrive (default: agreement, but the confirmed faults for an anomaly "
        "model that raises alarms).",
        "agreement|labels",
        rich_help_panel="Canary and gates",
    ),
    min_labels: int | None = _gate_option(
        "N", "With --gate labels, held-out labels needed for the first test", LabelGate().min_labels, min=5
    ),
    significance: str | None = _gate_option(
        "N%", "With --gate labels, how often a version that is no better may pass", LabelGate().significance
    ),
) -> None:
    """Replace a served version, first on canary nodes and then on all, or roll back."""
    from foglearn.exporting import roll_out

    options = {
        "canary": _parse_percent("--canary", "0" if breaking and canary is None else canary),
        "min_requests": min_requests,
        "min_agreement": _parse_percent("--min-agreement", min_agreement),
        "max_slowdown": max_slowdown,
        "max_more_errors": _parse_percent("--max-more-errors", max_more_errors),
        "load_timeout_s": load_timeout,
        "breaking": breaking or None,
    }
    label_options = {"min_labels": min_labels, "significance": _parse_percent("--significance", significance)}
    policy = _with_gate("agreement" if gate is None else gate, _without_none(options), _without_none(label_options))
    config.convert(policy, RolloutPolicy)  # only to validate it
    name, separator, _ = model.partition(":")
    is_steering = promote or abort or rollback
    has_version = bool(separator) or bool(name and policy and not is_steering)
    action_count = [has_version, promote, abort, rollback].count(True)
    if action_count > 1:
        raise ConfigError(
            f"give only one of {name or 'NAME'}:N, --promote, --abort and --rollback; "
            "the last three take the name without a version"
        )
    if policy and not has_version:
        raise ConfigError(f"name the version to roll out: {name or 'NAME'}:N or {name or 'NAME'}:latest")
    with session.client(watching=True) as client:  # `watching` prints a note if the coordinator goes silent
        status = client.ask(ReadRollout(job, name))
        if has_version:
            if gate == "agreement":  # the key asks for this gate, and a rollout under way keeps its value
                current = status.policy if status.phase not in ENDED_ROLLOUT_PHASES else None
                policy.setdefault("min_agreement", (current or DEFAULT_POLICY).min_agreement)
            status = roll_out(client, StartRollout(status.job, model, policy), session.out.note, at_most)
            if status.note:
                write_warning(status.note)
        elif is_steering:
            status = client.ask(ControlRollout(status.job, "promote" if promote else "abort" if abort else "rollback"))
        if wait is None:
            wait = action_count > 0 or at_most is not None
        if wait:
            status = _follow_rollout(client, status, session.out, at_most)
            # A rollback is a failure if nobody asked for it, or if some nodes could not go back.
            asked_to_roll_back = abort or rollback
            if status.phase == "rolled_back" and (status.not_rolled_back or not asked_to_roll_back):
                raise JobFailed(_status_with_advice(status))
    session.out.result(status, _rollout_status_lines(status))


def _without_none(options: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value is not None}


def _with_gate(gate: str, policy: dict[str, Any], label_options: dict[str, Any]) -> dict[str, Any]:
    """Return the rollout policy for the chosen gate. Raises ConfigError for an option that the gate does not use."""
    if gate not in ("agreement", "labels"):
        raise ConfigError(f"--gate: expected agreement or labels, got {gate!r}")
    if gate == "agreement":
        inapplicable_keys = sorted(label_options)
    else:
        inapplicable_keys = sorted(policy.keys() - {"canary", "load_timeout_s"})
    if inapplicable_keys:
        raise ConfigError(
            f"--{inapplicable_keys[0].replace('_', '-')} does not go with --gate {gate}; "
            "leave it out, or choose the other gate"
        )
    if gate == "agreement":
        return policy
    # By default all nodes are canaries. With "auto", a version that passes waits only if it is worse on a node.
    return {"canary": 1.0, **policy, "labels": {**label_options, "promote": "auto"}}


def _parse_percent(option: str, text: str | None) -> float | None:
    """Parse '10%' into 0.1. The percent sign is required, because 1 could mean one node, 1 % or all nodes."""
    if text is None:
        return None
    try:
        percent = float(text.removesuffix("%"))
    except ValueError:
        percent = math.nan
    if not 0 <= percent <= 100 or (percent and not text.endswith("%")):
        raise ConfigError(f"{option}: expected 0% to 100% with the sign, got {text!r}")
    return percent / 100


def _follow_rollout(client: Client, status: RolloutStatus, out: Output, timeout_s: float | None) -> RolloutStatus:
    """Print a rollout's progress until it ends, and return its final status.

    Raises TimedOut after `timeout_s` or, if that is None, as soon as the rollout stalls on something that may never
    happen. Raises JobFailed if the rollout of another version has replaced it.
    """
    # `status.line` says what the rollout waits for or how it ended, and `status.new` is the new version's number.
    initial_status = status
    last_printed = None
    began_at = printed_at = client.now()  # not `status.now`, which jumps when the coordinator's clock is set
    try:
        while status.phase not in (None, *ENDED_ROLLOUT_PHASES):
            waited_s = client.now() - began_at
            should_give_up = status.stalled if timeout_s is None else waited_s >= timeout_s
            if should_give_up:
                raise TimedOut(_status_with_advice(status))
            if (
                last_printed is None
                or last_printed.phase != status.phase
                or (last_printed.line != status.line and client.now() - printed_at >= PROGRESS_INTERVAL_S)
            ):
                last_printed, printed_at = status, client.now()
                for line in wrap_line(status.line, screen_width()):
                    out.note(line)
            time.sleep(job_polling.POLL_S)
            status = job_polling.ask_with_retry(client, ReadRollout(initial_status.job))
            # A rollout that holds back a machine goes on with another version.
            has_other_versions = (status.old, status.new) != (initial_status.old, initial_status.new)
            if has_other_versions and status.started_at != initial_status.started_at:
                raise JobFailed(
                    f"another rollout has followed that of {initial_status.model}:{initial_status.new}; "
                    f"`fogctl job logs {initial_status.job}` shows how it ended"
                )
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"the rollout continues; `fogctl rollout --job {initial_status.job}` shows it, and --abort undoes it"
        ) from None
    return status


def _status_with_advice(status: RolloutStatus) -> str:
    return f"{status.line}; {status.advice}" if status.advice else status.line


def _rollout_status_lines(status: RolloutStatus) -> list[str]:
    lines = [status.line]
    if rows := [(gate.gate, gate.measured, gate.needed, "yes" if gate.passed else "no") for gate in status.gates]:
        lines += format_table(("gate", "measured", "needed", "passed"), rows, indent="  ")
    for node, counts in (status.worse_nodes or {}).items():
        lines.append(
            f"on {node}, {status.model}:{status.new} gets {counts.both + counts.only_new} of {counts.rows} right, "
            f"and {status.model}:{status.old} gets {counts.both + counts.only_old}"
        )
    for version, count in status.answering.items():
        lines.append(f"{status.model}:{version} answers on {format_count(count, 'node')}")
    # `behind` maps each node that has not switched to the reason, if it has one. Those with a reason come first.
    lagging_nodes = sorted(status.behind.items(), key=lambda node_and_reason: not node_and_reason[1])
    lines += [f"{node} {reason or 'has yet to catch up'}" for node, reason in lagging_nodes[:MAX_LAGGING_NODES_SHOWN]]
    if len(lagging_nodes) > MAX_LAGGING_NODES_SHOWN:
        lines.append(f"{len(lagging_nodes) - MAX_LAGGING_NODES_SHOWN} more nodes are behind")
    return [*lines, status.advice] if status.advice else lines
