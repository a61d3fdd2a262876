"""Bytes of a round, bytes and joules of a job, for a person."""

from __future__ import annotations

from fog_common.wire.api.jobs import BytesByUse, Energy, RoundInfo
from fogctl.show.output import format_bytes


def mark_if_inexact(entry: RoundInfo, text: str) -> str:
    """Bytes or joules of a round: '…' until all nodes have reported them, '~1.2 MB' where reports were lost."""
    return {"exact": text, "spread": f"~{text}", "pending": "…"}[entry.counted]


def bytes_so_far(entry: RoundInfo) -> str:
    """Bytes up to and with a round."""
    return mark_if_inexact(entry, format_bytes(entry.bytes))


def byte_breakdown_rows(parts: BytesByUse, total: int) -> list[tuple[str, str]]:
    """Rows of a job's summary below its bytes in all: their uses, the Saves, the saving."""
    uses = {
        "payload": parts.payload,
        "full models": parts.joiners,
        "headers": parts.headers,
        "acknowledgements": parts.acks,
        "checkpoint replicas": parts.copies,
        "result": parts.result,
        "use not reported": parts.unknown,
    }
    rows = [(f"  {use}", format_bytes(count)) for use, count in uses.items() if count] if parts.unknown < total else []
    rows += [("checkpoints on disks", format_bytes(parts.saved))] if parts.saved else []
    if parts.dense and parts.payload and not parts.unknown:
        ratios = f"{parts.dense / (parts.payload + parts.joiners):.1f} times in tensors, {parts.dense / total:.1f} times in all"
        rows.append(("saving", f"{ratios} (uncompressed: {format_bytes(parts.dense)} by formula)"))
    return rows


def joules_text(joules: float | None) -> str:
    """'0.0421 J', '3.17 J', '1200.0 J'; '-' if unknown."""
    return "-" if joules is None else f"{joules:.3g} J" if joules < 10 else f"{joules:.1f} J"


def energy_rows(energy: Energy, activity: str = "training") -> list[tuple[str, str]]:
    """Rows of a job's summary: the energy of its work, then the other uses."""
    if energy.value is None:
        return [("energy", "unknown")]
    source = (
        energy.source
        if energy.source == "modelled" or not energy.idle
        else f"{energy.source}, less the modelled idle power"
    )
    if energy.idle is None:  # a job of format version 1
        return [("energy", f"{joules_text(energy.value)} ({source}, with the idle power)")]
    uses = {"preparing": energy.preparing, "idle": energy.idle, "radio tail": energy.tail}
    other_uses_text = ", ".join(f"{joules_text(joules)} {use}" for use, joules in uses.items() if joules)
    return [
        (f"energy of {activity}", f"{joules_text(energy.value)} ({source})"),
        *([("other energy", other_uses_text)] if other_uses_text else []),
    ]
