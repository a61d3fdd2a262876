"""This machine's clock against those of the coordinator and the nodes: which one is wrong, and what to do."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from fog_common.wire.api.fleet import Pong
from fog_common.wire.clocks import AGREE_S, DAY_S, lead_text, utc
from fog_common.wire.text import listed

HOW: Final = "(`sudo timedatectl set-ntp true`)"
NAMED: Final = 3
"""Nodes that one line names."""


class Finding(NamedTuple):
    """As a Check of `fogctl doctor`."""

    state: str
    found: str
    do: str = ""


def compared(pong: Pong, now: float) -> Iterator[Finding]:
    """now: this machine's Unix time when the answer came. Where it differs from the coordinator's, the nodes decide which one is wrong."""
    lead_s = pong.now - now
    with_coordinator = {node for node, node_s in pong.clocks.items() if abs(node_s) <= AGREE_S}
    with_us = {node for node, node_s in pong.clocks.items() if abs(node_s + lead_s) <= AGREE_S}
    right_s = 0.0
    """The clock that is taken for right, minus the coordinator's."""
    if abs(lead_s) <= AGREE_S:
        nodes = f" and {_nodes(len(with_coordinator))}" if with_coordinator else ""
        yield Finding("ok", f"this machine agrees with the coordinator{nodes}")
    elif len(with_coordinator) > len(with_us):
        found = (
            f"this machine's clock is {lead_text(-lead_s)} those of the coordinator and {_nodes(len(with_coordinator))}, which say {utc(pong.now)}"
        )
        yield Finding("warning", found, f"set this machine's clock {HOW}, unless {utc(now)} is right; then set the others")
    else:
        right_s = -lead_s
        found = f"the coordinator's clock says {utc(pong.now)}, {lead_text(lead_s)} this machine" + (
            f" and {_nodes(len(with_us))}" if with_us else ""
        )
        do = f"set {'its clock' if with_us else 'the wrong clock'} {HOW}: certificates follow the coordinator's, which needs no restart"
        yield Finding("failed" if abs(lead_s) >= DAY_S else "warning", found, do)
    wrong: dict[str, list[str]] = {}
    for node, node_s in sorted(pong.clocks.items()):
        if abs(node_s - right_s) > AGREE_S:
            wrong.setdefault(lead_text(node_s - right_s), []).append(node)
    for text, names in wrong.items():
        named = listed(names, NAMED)
        found = f"{named}: {text} {'this machine' if right_s else 'the coordinator'}"
        yield Finding("warning", found, f"set the clock there {HOW}: jobs do not need it, but logs and the check of the broker's certificate do")


def _nodes(count: int) -> str:
    return f"{count} node{'' if count == 1 else 's'}"
