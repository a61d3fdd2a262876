"""Reads and words the items that need attention, for `fogctl status` and `fogctl doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fog_common.wire.api.attention import AttentionItem
from fogctl.show.output import format_timestamp

if TYPE_CHECKING:
    pass


def attention_text(item: AttentionItem, now: float) -> str:
    """Return the item's sentence with the time at which it began, in this machine's time zone."""
    if item.since is None:
        return item.text
    day, _, time_of_day = format_timestamp(item.since)[:-3].partition(" ")
    is_today = format_timestamp(now).startswith(day)
    return f"{item.text.removesuffix('.')} (since {time_of_day if is_today else f'{day} {time_of_day}'})."
