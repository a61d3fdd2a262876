"""Computes how much differential privacy budget a job has spent, for the coordinator to display.

The nodes keep the ledgers and enforce the limits. A model's *lineage* is its job together with the jobs of the models
from which it started, and an *account* is their combined privacy cost, mostly as a Rényi DP (RDP) curve. The *unit* of
a guarantee is what it protects, and is None without differential privacy. Sigma is the noise multiplier.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.privacy.budget import DEFAULT_DELTA
from fog_common.privacy.composition import combine_accounts, max_rdp, privacy_guarantee
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.security.privacy import JobPrivacy, Lineage, LineageAccount, RdpCurve
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import READY

MAX_NEW_NOISE_SETTINGS: Final = 16
"""The most new (sigma, sampling rate) pairs in one report. Bounding each takes up to some hundredths of a second."""


def job_privacy(entry: JobEntry, closed_rounds: int = 0) -> JobPrivacy | UnsetType:
    """Return a job's privacy guarantee, or UNSET if it has neither secure aggregation nor differential privacy.

    `closed_rounds` is the number of completed rounds, in case the job's history does not have them yet.
    """
    job = entry.job
    if not (job.spec.get("privacy") or {}).keys() & {"secure_aggregation", "dp"}:
        return UNSET
    file = entry.file
    # `job.simulated` says that the job has run on simulated nodes, where the privacy measures protect nothing.
    secure = bool(file.privacy.secure)
    if not (dp := file.privacy.dp):
        return JobPrivacy(secure, simulated=bool(job.simulated)) if secure else UNSET
    spent = min(dp.epsilon, job.epsilon_spent or 0.0)
    # These two sections of the job file turn on client sampling and asynchronous rounds.
    all_nodes_in_every_round = file.participation is None and file.rounds is None
    # The result may overtake the nodes' last reports, so a job that has run all rounds may have spent its full limit.
    has_run_all_rounds = max(closed_rounds, entry.history.newest_round) >= job.rounds
    if has_run_all_rounds and (all_nodes_in_every_round or not spent):
        spent = dp.epsilon
    protected_dataset = file.data.name if file.data.local else ""
    privacy = JobPrivacy(secure, dp.unit, dp.epsilon, spent, dp.delta, protected_dataset, bool(job.simulated))
    return with_lineage(privacy, lineage_account(entry, privacy)) if job.inherited_privacy else privacy


def record_noise(entry: JobEntry, worker: WorkerState) -> None:
    """Raise the job's Rényi curve to cover a worker's noise.

    Training begins only on a worker that has been reported ready, so no worker is missed. The curve becomes UNSET,
    and stays so, if some noise is unknown or cannot be bounded.
    """
    job = entry.job
    if job.rdp is UNSET or worker.phase != READY or not (dp := entry.file.privacy.dp):
        return
    new_noise = set(worker.dp_noise or ()) - entry.noise_settings
    if worker.dp_noise is UNSET or len(new_noise) > MAX_NEW_NOISE_SETTINGS or len(entry.noise_settings) > MAX_ITEMS:
        job.rdp = UNSET
        return
    for sigma, sampling_rate in new_noise:
        if (curve := max_rdp(sigma, sampling_rate, dp.epsilon, dp.delta)) is None:
            job.rdp = UNSET
            return
        job.rdp = tuple(map(max, job.rdp, curve))
    entry.noise_settings |= new_noise


def single_job_account(privacy: JobPrivacy | UnsetType, rdp: RdpCurve | UnsetType = UNSET) -> LineageAccount:
    """Return the account of one job. Its full limit is charged, because the nodes' last reports may be missing."""
    if not (privacy and privacy.unit):
        return LineageAccount()
    if rdp and any(rdp):
        return LineageAccount(jobs=1, units=(privacy.unit,), rdp=rdp)
    return LineageAccount(
        jobs=1, units=(privacy.unit,), other_epsilon=privacy.epsilon or 0.0, other_delta=privacy.delta or 0.0
    )


def lineage_account(entry: JobEntry, privacy: JobPrivacy | UnsetType) -> LineageAccount:
    """Return the account of a job and its ancestors.

    The curve of a job that was recovered from its nodes (`adopted`) is not used, because it may have had workers that
    this coordinator never heard from.
    """
    job = entry.job
    ancestors_account = job.inherited_privacy or LineageAccount()
    trusted_rdp = UNSET if job.adopted else job.rdp
    return combine_accounts(ancestors_account, single_job_account(privacy, trusted_rdp))


def with_lineage(privacy: JobPrivacy, account: LineageAccount) -> JobPrivacy:
    """Add the lineage's guarantee to that of a job with differential privacy. `account` must include the job.

    `unprotected` lists ancestors without a guarantee, and `public` initial weights whose history is unknown.
    """
    if not privacy.unit:
        return privacy
    epsilon, delta = privacy.epsilon, privacy.delta
    if len(account.units) > 1:
        epsilon = delta = None
    elif account.jobs > 1:
        epsilon, delta = privacy_guarantee(account, privacy.delta or DEFAULT_DELTA)
    return replace(
        privacy,
        lineage=Lineage(
            epsilon=epsilon, delta=delta, jobs=account.jobs, unprotected=account.unprotected, public=account.public
        ),
    )
