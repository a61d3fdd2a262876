"""The reply to a question for a worker's log."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.control.logs import LogCursor


class WorkerLog(Struct, frozen=True, kw_only=True):
    job: str
    node: str
    lines: tuple[str, ...] = ()
    """Oldest first, printable, with the time stamps of the node's clock."""
    end: LogCursor | None = None
    """Where the next question goes on. None: the node has not answered yet; the same question fetches its answer later."""
    absent: str = ""
    """Why the node's answer is not to be expected soon."""
    gap: bool = False
    """Lines before these were lost to rotation."""
    ended: bool = False
    """The job has ended, and no further line is to be expected."""
