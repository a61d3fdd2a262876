"""A node's warnings go to its log and, in its profile, to the coordinator."""

from __future__ import annotations

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import Log, SendControl
from fog_common.wire.control import messages
from fog_common.wire.control.messages import MAX_WARNING_LENGTH, MAX_WARNINGS, Announce
from support.agent_core import PROFILE, new_core


def reported_warnings(core: AgentCore, now: float) -> tuple[list[str], list[tuple[str, ...]]]:
    """(warnings in the log, the warnings of each announcement as the coordinator decodes them)."""
    core.on_timer(now)
    effects = core.take_effects()
    sent = [messages.decode(messages.encode(effect.message)) for effect in effects if isinstance(effect, SendControl)]
    logged = [effect.text for effect in effects if isinstance(effect, Log) and effect.warning]
    return logged, [message.profile.warnings for message in sent if isinstance(message, Announce)]


def test_a_warning_is_reported_once_and_stays_until_withdrawn():
    core = new_core()
    core.on_warning("disk", "the disk is full", 2.0)
    assert reported_warnings(core, 2.1) == (["the disk is full"], [("the disk is full",)])
    core.on_warning("disk", "the disk is full", 2.2)
    core.on_warning("energy", None, 2.2)
    core.on_profile(PROFILE)
    assert reported_warnings(core, 2.3) == ([], []) and core.profile.warnings == ("the disk is full",)
    core.on_warning("disk", None, 2.4)
    assert reported_warnings(core, 2.5) == ([], [()])


def test_a_warning_from_before_the_connection_goes_out_with_the_first_announcement():
    core = new_core(connected=False)
    core.on_warning("policy", "a list is empty", 0.0)
    core.on_connected(1.0)
    assert reported_warnings(core, 2.0) == (["a list is empty"], [("a list is empty",)])


def test_announced_warnings_are_bounded_in_number_and_length_and_printable():
    core = new_core()
    for number in range(MAX_WARNINGS + 1):
        core.on_warning(f"sensor {number}", f"{number}\x1b[2J\n\udc80" + "é" * MAX_WARNING_LENGTH, 2.0)
    logged, (announced,) = reported_warnings(core, 2.1)
    assert len(logged) == MAX_WARNINGS + 1 and len(announced) == MAX_WARNINGS
    assert all(text.isprintable() and len(text) == MAX_WARNING_LENGTH for text in announced)
