"""Helps to word the items that need attention, so that each is a sentence however many nodes it is about."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from fog_common.wire.api.attention import AttentionItem, Severity
from fog_common.wire.text import format_list, printable

MAX_TEXT_CHARS: Final = 600
MAX_NAMED_NODES: Final = 3


class NextStep(NamedTuple):
    text: str
    command: str = ""


def names(nodes: Sequence[str]) -> str:
    """Return 'pi-1', 'pi-1 and pi-2', or 'pi-1, pi-2, pi-3 and 9 more'."""
    if 1 < len(nodes) <= MAX_NAMED_NODES:
        return f"{', '.join(nodes[:-1])} and {nodes[-1]}"
    return format_list(nodes, MAX_NAMED_NODES)


def sentence(text: str) -> str:
    """End the text with a full stop. It may quote a node, so it is also made printable and short."""
    return printable(text.rstrip("."), MAX_TEXT_CHARS) + "."


def capitalised(text: str) -> str:
    """Turn a phrase that does not begin with a name into a sentence."""
    return sentence(text[:1].upper() + text[1:])


def item(
    kind: str,
    severity: Severity,
    text: str,
    step: NextStep,
    nodes: Iterable[str] = (),
    since: float | None = None,
    model: str = "",
    job: str = "",
) -> AttentionItem:
    return AttentionItem(
        kind=kind,
        severity=severity,
        text=sentence(text),
        next_step=step.text,
        command=step.command,
        model=model,
        job=job,
        nodes=tuple(nodes),
        since=since,
    )


def percent(ratio: float) -> str:
    return f"{100 * ratio:.0f} %"
