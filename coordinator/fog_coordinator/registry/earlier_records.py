"""Adds what earlier releases did not store to the versions and jobs that were read. Does no I/O.

This cannot be a migration of the journal, because a version's record may come from its copy beside the model files, and
a model card from a pushed file. The stored records stay as they are until they change for another reason.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.privacy.composition import combine_accounts
from fog_coordinator.registry.lineage import inherited_account, spec_of
from fog_coordinator.registry.model_report import report_from_metrics
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.registry.training_nodes import job_training_nodes
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.jobs.privacy_spent import single_job_account, with_lineage

NO_COUNTS_NOTE: Final = "An earlier release stored this version without its counts. Train it again for a full report."


def complete_records(models: ModelRegistry, job_table: JobTable) -> None:
    """Add the privacy budget of their ancestors to jobs and versions, and to versions their report and their nodes."""
    for job in job_table.jobs:
        job.inherited_privacy = job.inherited_privacy or inherited_account(job.spec, models)
    complete_cards(models)
    for version in models:
        report, nodes = version.report, version.nodes
        if version.job and report is UNSET:
            report = report_from_metrics(version, NO_COUNTS_NOTE)
        entry = job_table.get(version.job) if nodes is UNSET else None
        if entry is not None and (entry.job.name, entry.job.registered_as) == (version.name, version.number):
            with suppress(ConfigError):  # this release cannot read the job's file
                nodes = job_training_nodes(entry, models)
        models.complete(replace(version, report=report, nodes=nodes))


def complete_cards(models: ModelRegistry) -> None:
    """Add the guarantee of its whole lineage to each card without an account, as far as the registry knows it."""
    for version in models:
        card = version.card
        if card and card.privacy and not card.lineage and (inherited := inherited_account(spec_of(version), models)):
            privacy = with_lineage(card.privacy, combine_accounts(inherited, single_job_account(card.privacy)))
            models.complete(replace(version, card=replace(card, privacy=privacy)))
