"""What a job has spent of its nodes' privacy. The nodes keep the ledgers and enforce the limits; the coordinator only shows figures. Pure."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from fog_common.wire.privacy import JobPrivacy
from fog_coordinator.state.job_table import Entry


def job_privacy(entry: Entry, closed: int = 0) -> JobPrivacy | UnsetType:
    """Return UNSET for a job without either defence. closed: rounds that are not in its history yet."""
    job = entry.job
    if not (job.spec.get("privacy") or {}).keys() & {"secure_aggregation", "dp"}:
        return UNSET
    file, secure = entry.file, bool(entry.file.privacy.secure)
    if not (dp := file.privacy.dp):
        return JobPrivacy(secure, simulated=bool(job.simulated)) if secure else UNSET
    spent, in_every_round = min(dp.epsilon, job.epsilon_spent or 0.0), file.participation is None and file.rounds is None
    if max(closed, entry.history.newest) >= job.rounds and (in_every_round or not spent):  # the result may overtake the last reports
        spent = dp.epsilon
    return JobPrivacy(secure, dp.unit, dp.epsilon, spent, dp.delta, file.data.name if file.data.local else "", bool(job.simulated))
