"""A node's link, a job's transfers and its bytes on the links, for a person."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.jobs import JobStatus, LinkBytes, TransferShown
from fog_common.wire.control.link_report import LinkReport, TransferState
from fog_common.wire.text import printable
from fogctl.show.output import duration, size

TRANSFERS_SHOWN: Final = 4


def link_lines(link: LinkReport) -> list[str]:
    """Lines of `node show`."""
    facts = [
        *(["metered"] if link.metered else []),
        *([f"round trip {1000 * link.rtt_s:.0f} ms"] if link.rtt_s is not None else []),
        *(
            f"{name} {_rate(rate)}" if rate else f"{name} not measured"
            for name, rate in (("up", link.up_bytes_per_s), ("down", link.down_bytes_per_s))
        ),
        f"{link.reconnections} reconnection{'s' * (link.reconnections != 1)}",
    ]
    lines = [f"link: {', '.join(facts)}"]
    if link.month_bytes is not None:
        limit = f" of {size(link.max_month_bytes)}" if link.max_month_bytes else ""
        lines.append(f"  traffic: {size(link.day_bytes)} today, {size(link.month_bytes)}{limit} this month")
    if link.max_bytes_per_s:
        lines.append(f"  training and downloads may use {_rate(link.max_bytes_per_s)}")
    if link.absence:
        lines.append(f"  last away because {printable(link.absence)}")
    for each in link.transfers:
        lines.append(f"  job {each.job} {'sends to' if each.sending else 'receives from'} {printable(each.peer)}: {_progress(each)}")
    return lines


def transfer_lines(status: JobStatus) -> list[str]:
    lines = [f"{each.sender} sends to {each.receiver}: {_progress(each)}" for each in status.transfers[:TRANSFERS_SHOWN]]
    return [*lines, "and more transfers"] if len(status.transfers) > TRANSFERS_SHOWN else lines


def link_rows(counts: LinkBytes) -> list[tuple[str, str]]:
    """Rows of a job's summary."""
    without = f", without {counts.nodes_unreported} node(s) that do not count them" if counts.nodes_unreported else ""
    rows = [("bytes on the links", f"{size(counts.sent)} sent, {size(counts.received)} received{without}")] if counts.sent else []
    return [*rows, ("bytes downloaded", size(counts.downloaded))] if counts.downloaded else rows


def _progress(transfer: TransferState | TransferShown) -> str:
    left = "" if transfer.left_s is None else f", about {duration(transfer.left_s)} left"
    return f"{size(transfer.done_bytes)} of {size(transfer.size_bytes)}{left}"


def _rate(bytes_per_s: float) -> str:
    kbit = bytes_per_s / 125
    return f"{kbit:.0f} kbit/s" if kbit < 1000 else f"{kbit / 1000:.1f} Mbit/s"
