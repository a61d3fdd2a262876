"""The coordinator's list of what needs a person's attention, each item with its next step.

The terminal and the web page show the same sentences. Nodes that have the same trouble share one item.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Severity = Literal["problem", "warning", "waiting"]
"""A `problem` means that answers are wrong or missing now. With a `warning` they may be. `waiting` means that nothing is
broken, but something goes on only when a person acts.
"""


class AttentionItem(Struct, frozen=True, kw_only=True):
    """One thing that needs attention."""

    kind: str
    """One of `alarm`, `machine`, `silence`, `notification`,
    `accuracy`, `source`, `events`, `errors`, `serving`, `promotion`, `labels`, `rollout`, `loop`,
    `link`, `offline`, `node`, `recording`, `disk`, `job`, `certificate`, `ca` and `coordinator`. Later releases may add
    more.
    """
    severity: Severity
    text: str
    """What is the matter, as a sentence."""
    next_step: str
    """What to do, as a sentence. It makes sense without `command`, and may name further commands in backticks."""
    command: str = ""
    """The command for the next step, ready to be run, or '' if there is none."""
    model: str = ""
    """The name of the model that it is about, without a version."""
    job: str = ""
    nodes: tuple[str, ...] = ()
    since: float | None = None
    """When it began, or null if that is unknown."""


class AttentionList(Struct, frozen=True, kw_only=True):
    now: float
    items: tuple[AttentionItem, ...]
    """The most severe first. A healthy fleet has none."""
