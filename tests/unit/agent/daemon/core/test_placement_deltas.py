"""Placements that arrive as deltas against an earlier one."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.control.table_delta import encode_delta
from support.agent_core import COORDINATOR, desired_job, desired_state, new_core, next_heartbeat


def test_a_delta_against_an_unknown_placement_is_not_applied_or_acknowledged():
    core, first, second = (
        new_core(),
        replace(desired_job("j"), mac="a" * 64),
        replace(desired_job("j", view=2), mac="b" * 64),
    )
    core.on_message(desired_state(1, first), COORDINATOR, 2.0)
    change = replace(second, delta=encode_delta(first.placement, second.placement))
    core.on_message(desired_state(2, replace(change, base_mac="c" * 64)), COORDINATOR, 3.0)
    assert (next_heartbeat(core, 10.0).desired_number, core.jobs["j"].desired) == (1, first)
    core.on_message(desired_state(2, replace(change, base_mac=first.mac)), COORDINATOR, 11.0)
    assert (next_heartbeat(core, 20.0).desired_number, core.jobs["j"].desired) == (2, second)
