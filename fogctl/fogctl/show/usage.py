"""Formats the network traffic and the energy that a round or a job has used, for fogctl's tables.

A summary row is a pair of a name and a text.
"""

from __future__ import annotations

from fog_common.wire.api.jobs import BytesByUse, Energy, RoundInfo
from fogctl.show.output import format_bytes


def mark_if_inexact(entry: RoundInfo, text: str) -> str:
    """Return the text for a round's bytes or joules, marked if it is not exact.

    It is replaced by '…' until all nodes have reported ("pending"). It is prefixed with a tilde if reports were lost,
    so that their totals were divided evenly over several rounds ("spread").
    """
    return {"exact": text, "spread": f"~{text}", "pending": "…"}[entry.counted]


def bytes_so_far(entry: RoundInfo) -> str:
    """Format the bytes up to and including this round."""
    return mark_if_inexact(entry, format_bytes(entry.bytes))


def byte_breakdown_rows(parts: BytesByUse, total: int) -> list[tuple[str, str]]:
    """Return summary rows with a job's bytes by use, the size of its checkpoints, and what compression saved.

    `parts.joiners` counts the full models sent to nodes that joined late or fell behind. `parts.dense` is what the
    payload would have been without compression, which is calculated ("by formula") and not measured.
    """
    uses = {
        "payload": parts.payload,
        "full models": parts.joiners,
        "headers": parts.headers,
        "acknowledgements": parts.acks,
        "checkpoint replicas": parts.copies,
        "result": parts.result,
        "use not reported": parts.unknown,
    }
    # There is no breakdown if the use of all bytes is unknown.
    rows = [(f"  {use}", format_bytes(count)) for use, count in uses.items() if count] if parts.unknown < total else []
    if parts.saved:
        rows.append(("checkpoints on disks", format_bytes(parts.saved)))
    if parts.dense and parts.payload and not parts.unknown:
        ratios = (
            f"{parts.dense / (parts.payload + parts.joiners):.1f} times in tensors, "
            f"{parts.dense / total:.1f} times in all"
        )
        rows.append(("saving", f"{ratios} (uncompressed: {format_bytes(parts.dense)} by formula)"))
    return rows


def joules_text(joules: float | None) -> str:
    """Format energy, as in '0.0421 J', '3.17 J' or '1200.0 J'. None becomes '-'."""
    if joules is None:
        return "-"
    return f"{joules:.3g} J" if joules < 10 else f"{joules:.1f} J"


def energy_rows(energy: Energy, activity: str = "training") -> list[tuple[str, str]]:
    """Return summary rows with the energy of the job's main activity, followed by its other uses.

    `energy.source` says whether the values were measured, fitted (read from a sensor and corrected) or modelled. The
    radio tail is the energy of radios that stay awake between transfers.
    """
    if energy.value is None:
        return [("energy", "unknown")]
    source = energy.source
    if energy.source != "modelled" and energy.idle:
        source += ", less the modelled idle power"
    if energy.idle is None:  # an old job, which did not record the idle energy separately
        return [("energy", f"{joules_text(energy.value)} ({source}, with the idle power)")]
    uses = {"preparing": energy.preparing, "idle": energy.idle, "radio tail": energy.tail}
    other_uses_text = ", ".join(f"{joules_text(joules)} {use}" for use, joules in uses.items() if joules)
    rows = [(f"energy of {activity}", f"{joules_text(energy.value)} ({source})")]
    if other_uses_text:
        rows.append(("other energy", other_uses_text))
    return rows
