"""Tables that come as deltas."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.control.table_delta import delta
from support.agent_core import COORDINATOR, desired, fresh, heartbeat, wanted


def test_a_change_of_an_unknown_table_is_not_confirmed_and_the_worker_goes_on():
    core, first, second = fresh(), replace(wanted("j"), seal="a" * 64), replace(wanted("j", view=2), seal="b" * 64)
    core.on_message(desired(1, first), COORDINATOR, 2.0)
    change = replace(second, delta=delta(first.placement, second.placement))
    core.on_message(desired(2, replace(change, base="c" * 64)), COORDINATOR, 3.0)
    assert (heartbeat(core, 10.0).desired, core.slots["j"].desired) == (1, first)
    core.on_message(desired(2, replace(change, base=first.seal)), COORDINATOR, 11.0)
    assert (heartbeat(core, 20.0).desired, core.slots["j"].desired) == (2, second)
