"""Formats network statistics for the terminal, for `fogctl node show` and for the status of a job.

A node's link is its connection to the MQTT broker. This describes that link, the long transfers that are in progress,
and the bytes that a job has sent over the links of its nodes.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.jobs import JobStatus, LinkBytes, TransferInfo
from fog_common.wire.control.link_report import LinkReport, TransferState
from fog_common.wire.text import format_count, format_duration, printable
from fogctl.show.output import format_bytes

MAX_TRANSFERS_SHOWN: Final = 4


def link_lines(link: LinkReport) -> list[str]:
    """Return the lines about a node's link for `fogctl node show`."""
    facts = []
    if link.metered:
        facts.append("metered")
    if link.rtt_s is not None:
        facts.append(f"round trip {1000 * link.rtt_s:.0f} ms")
    for direction, rate in (("up", link.up_bytes_per_s), ("down", link.down_bytes_per_s)):
        facts.append(f"{direction} {_format_bit_rate(rate)}" if rate else f"{direction} not measured")
    facts.append(format_count(link.reconnections, "reconnection"))
    lines = [f"link: {', '.join(facts)}"]
    if link.month_bytes is not None:
        limit = f" of {format_bytes(link.max_month_bytes)}" if link.max_month_bytes else ""
        lines.append(
            f"  traffic: {format_bytes(link.day_bytes)} today, {format_bytes(link.month_bytes)}{limit} this month"
        )
    if link.max_bytes_per_s:
        lines.append(f"  training and downloads may use {_format_bit_rate(link.max_bytes_per_s)}")
    if link.absence:
        lines.append(f"  last away because {printable(link.absence)}")
    for transfer in link.transfers:
        lines.append(
            f"  job {transfer.job} {'sends to' if transfer.sending else 'receives from'} {printable(transfer.peer)}: "
            f"{_transfer_progress_text(transfer)}"
        )
    return lines


def transfer_lines(status: JobStatus) -> list[str]:
    lines = [
        f"{transfer.sender} sends to {transfer.receiver}: {_transfer_progress_text(transfer)}"
        for transfer in status.transfers[:MAX_TRANSFERS_SHOWN]
    ]
    return [*lines, "and more transfers"] if len(status.transfers) > MAX_TRANSFERS_SHOWN else lines


def link_rows(counts: LinkBytes) -> list[tuple[str, str]]:
    """Return the rows of a job's summary that count the bytes on the links."""
    rows = []
    if counts.sent:
        text = f"{format_bytes(counts.sent)} sent, {format_bytes(counts.received)} received"
        if counts.nodes_unreported:
            text += f", without {counts.nodes_unreported} node(s) that do not count them"
        rows.append(("bytes on the links", text))
    if counts.downloaded:
        rows.append(("bytes downloaded", format_bytes(counts.downloaded)))
    return rows


def _transfer_progress_text(transfer: TransferState | TransferInfo) -> str:
    time_left_text = "" if transfer.left_s is None else f", about {format_duration(transfer.left_s)} left"
    return f"{format_bytes(transfer.done_bytes)} of {format_bytes(transfer.size_bytes)}{time_left_text}"


def _format_bit_rate(bytes_per_s: float) -> str:
    kbit = bytes_per_s / 125  # 1 kbit is 125 bytes
    return f"{kbit:.0f} kbit/s" if kbit < 1000 else f"{kbit / 1000:.1f} Mbit/s"
