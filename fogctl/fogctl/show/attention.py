"""Reads and words the items that need attention, for `fogctl status` and `fogctl doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fog_common.errors import ConfigError
from fog_common.wire.api.attention import AttentionItem, AttentionList
from fog_common.wire.api.requests import ReadAttention
from fogctl.show.output import format_timestamp

if TYPE_CHECKING:
    from foglearn.job_polling import RequestClient


def read_attention(client: RequestClient) -> AttentionList | None:
    """Return what needs attention, or None if the coordinator is too old to tell."""
    try:
        return client.ask(ReadAttention())
    except ConfigError:  # the request has no arguments, so it is unknown
        return None


def attention_text(item: AttentionItem, now: float) -> str:
    """Return the item's sentence with the time at which it began, in this machine's time zone."""
    if item.since is None:
        return item.text
    day, _, time_of_day = format_timestamp(item.since)[:-3].partition(" ")
    is_today = format_timestamp(now).startswith(day)
    return f"{item.text.removesuffix('.')} (since {time_of_day if is_today else f'{day} {time_of_day}'})."
