"""`fogctl audit` prints the coordinator's audit log: who changed something, and whose requests were refused.

In an entry of the log, `verb` is the command, and `what` is the job or node to which it applied, with its options.
"""

from __future__ import annotations

from fog_common.wire.api.requests import ReadAudit
from fogctl.session import Session, option
from fogctl.show.output import format_timestamp


def audit(
    session: Session,
    lines: int = option(100, "Number of recent entries to show.", min=1, max=5000),
) -> None:
    """Show the audit log of requests that changed something, showed examples or were refused, oldest first."""
    reply = session.ask(ReadAudit(lines))
    rows = [
        (
            format_timestamp(entry.at),
            entry.user,
            entry.verb,
            entry.what or "-",
            entry.outcome + (f" ({entry.times} times)" if entry.times > 1 else ""),
        )
        for entry in reply.entries
    ]
    session.out.table(reply, ("time", "user", "asked for", "of", "outcome"), rows, "nothing was changed yet")
