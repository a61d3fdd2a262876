"""Words the message for one notice, the summary of several, and why one has timed out."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Final

from fog_common.wire.text import printable
from fog_coordinator.state.effects import Notice

MAX_TITLE_CHARS: Final = 150
MAX_LINE_CHARS: Final = 300
MAX_BODY_CHARS: Final = 900
"""Apprise's limit for Teams is 1000 characters, and ntfy takes 4 kB."""
# Apprise escapes a body for HTML and Markdown, but neither a title nor a mention such as @everyone.
_WITHOUT_MARKUP: Final = str.maketrans("<>[]`*@", "‹›()'∗＠")


def title_and_body(notices: Sequence[Notice]) -> tuple[str, str]:
    """A summary lists as many notices as fit: alarms before ends, and the newest first."""
    if len(notices) == 1:
        (notice,) = notices
        return _plain(notice.title, MAX_TITLE_CHARS), f"{_plain(notice.text, MAX_BODY_CHARS)}\n{_local_time(notice)}"
    lines: list[str] = []
    for notice in sorted(notices, key=lambda notice: (notice.kind == "end", notice.kind == "slow", -notice.at)):
        line = f"{_plain(f'{notice.title}: {notice.text}', MAX_LINE_CHARS)} {_local_time(notice)}"
        if len("\n".join([*lines, line])) > MAX_BODY_CHARS:
            lines.append(f"And {len(notices) - len(lines)} more; see fogctl alarms list --all")
            break
        lines.append(line)
    slow, ends = (sum(notice.kind == kind for notice in notices) for kind in ("slow", "end"))
    counts = {"new": len(notices) - slow - ends, "slow": slow, "ended": ends}
    return "Alarms: " + ", ".join(f"{count} {what}" for what, count in counts.items() if count), "\n".join(lines)


def timeout_reason(stack: Iterable[tuple[FrameType, int]]) -> str:
    """Only the stack tells whether the message can have arrived, which decides how soon it is sent again."""
    is_unsent = any(frame.f_code.co_name in ("create_connection", "connect", "starttls", "login") for frame, _ in stack)
    return "the server cannot be reached" if is_unsent else "the server does not answer in time"


def _plain(text: str, max_chars: int) -> str:
    """`=?` would begin an encoded word in the subject of an e-mail, which can hold any character."""
    return printable(text.translate(_WITHOUT_MARKUP).replace("=?", "= ?"), max_chars)


def _local_time(notice: Notice) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(max(0.0, notice.at)))
