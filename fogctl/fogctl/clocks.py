"""Compares this machine's clock with those of the coordinator and the nodes, to tell which one is wrong.

`fogctl doctor` calls it with a `Pong`, the coordinator's reply to a ping. That has the coordinator's time (`now`) and
the seconds by which each online node is ahead of it (`clocks`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from fog_common.wire.api.fleet import Pong
from fog_common.wire.clocks import DAY_S, MAX_CLOCK_SKEW_S, format_clock_skew, format_utc
from fog_common.wire.text import format_count, format_list

NTP_HINT: Final = "(`sudo timedatectl set-ntp true`)"
MAX_NODES_NAMED: Final = 3
"""The most nodes that one line lists by name."""


class ClockFinding(NamedTuple):
    """One result of the comparison, which `fogctl doctor` turns into a `Check`."""

    state: str
    """One of "ok", "warning" and "failed"."""
    message: str
    remedy: str = ""


def compare_clocks(pong: Pong, now: float) -> Iterator[ClockFinding]:
    """Yield a finding on this machine and the coordinator, then one for each group of nodes with a wrong clock.

    `now` is this machine's Unix time when `pong` arrived. If it differs from the coordinator's time, the clock that
    more nodes agree with is taken to be right. In a tie, that is this machine's.
    """
    coordinator_offset_s = pong.now - now
    agree_with_coordinator = {
        node for node, node_offset_s in pong.clocks.items() if abs(node_offset_s) <= MAX_CLOCK_SKEW_S
    }
    agree_with_us = {
        node
        for node, node_offset_s in pong.clocks.items()
        if abs(node_offset_s + coordinator_offset_s) <= MAX_CLOCK_SKEW_S
    }
    reference_offset_s = 0.0  # how far the clock that is taken to be right is ahead of the coordinator's
    if abs(coordinator_offset_s) <= MAX_CLOCK_SKEW_S:
        nodes_text = f" and {_node_count_text(len(agree_with_coordinator))}" if agree_with_coordinator else ""
        yield ClockFinding("ok", f"this machine agrees with the coordinator{nodes_text}")
    elif len(agree_with_coordinator) > len(agree_with_us):
        message = (
            f"this machine's clock is {format_clock_skew(-coordinator_offset_s)} those of the coordinator and "
            f"{_node_count_text(len(agree_with_coordinator))}, which say {format_utc(pong.now)}"
        )
        yield ClockFinding(
            "warning",
            message,
            f"set this machine's clock {NTP_HINT}, unless {format_utc(now)} is right; then set the others",
        )
    else:
        reference_offset_s = -coordinator_offset_s
        nodes_text = f" and {_node_count_text(len(agree_with_us))}" if agree_with_us else ""
        message = (
            f"the coordinator's clock says {format_utc(pong.now)}, "
            f"{format_clock_skew(coordinator_offset_s)} this machine{nodes_text}"
        )
        remedy = (
            f"set {'its clock' if agree_with_us else 'the wrong clock'} {NTP_HINT}: "
            "certificates follow the coordinator's, which needs no restart"
        )
        yield ClockFinding("failed" if abs(coordinator_offset_s) >= DAY_S else "warning", message, remedy)
    nodes_by_offset: dict[str, list[str]] = {}
    for node, node_offset_s in sorted(pong.clocks.items()):
        if abs(node_offset_s - reference_offset_s) > MAX_CLOCK_SKEW_S:
            offset_text = format_clock_skew(node_offset_s - reference_offset_s)
            nodes_by_offset.setdefault(offset_text, []).append(node)
    for offset_text, names in nodes_by_offset.items():
        node_list = format_list(names, MAX_NODES_NAMED)
        message = f"{node_list}: {offset_text} {'this machine' if reference_offset_s else 'the coordinator'}"
        yield ClockFinding(
            "warning",
            message,
            f"set the clock there {NTP_HINT}: "
            "jobs do not need it, but logs and the check of the broker's certificate do",
        )


def _node_count_text(count: int) -> str:
    return format_count(count, "node")
