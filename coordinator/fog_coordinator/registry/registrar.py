"""Decides how versions and exports enter the model registry, and when old versions are removed. Does no I/O.

Pushed files, and exports that nodes have made, count only after a child process has checked them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.ids import COORDINATOR
from fog_common.privacy.composition import combine_accounts
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion, Provenance, files_of
from fog_common.wire.api.requests import PushModel, RemoveModel
from fog_common.wire.serving.deployment import Export, StoredFile
from fog_common.wire.text import printable
from fog_coordinator.files.stored_files import StoredFiles
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.lineage import inherited_account, spec_of
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.registry.model_report import job_report, report_from_metrics
from fog_coordinator.registry.registry import ModelRegistry, export_check_for, needs_torch
from fog_coordinator.registry.result_files import ResultFiles
from fog_coordinator.registry.set_aside import shortfall
from fog_coordinator.registry.training_nodes import job_training_nodes
from fog_coordinator.registry.version_uses import model_uses
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import EffectQueue
from fog_coordinator.state.jobs.baseline import baseline_of
from fog_coordinator.state.jobs.job_table import JobEntry, JobTable
from fog_coordinator.state.jobs.privacy_spent import single_job_account, with_lineage
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.evaluation.source_contributions import without_breakdowns
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.registry_model import registered_model

ADOPTION_GRACE_S: Final = 300.0
"""How long after a restart the existing versions are safe from pruning.

Nodes may still report a job that the journal has lost and that serves one of them. The coordinator then adopts it.
"""
DATA_KEYS: Final = (
    "name",
    "label",
    "features",
    "ignore",
    "id",
    "min_rows",
    "local",
    "train_limit",
    "test_limit",
    "views",
    "missing",
    "kinds",
    "format",
    "windows",
    "image",
)
"""The keys of a job's `data` section that are stored in `ModelVersion.data_keys`."""
NO_COUNTS_NOTE: Final = "An earlier release stored this version without its counts. Train it again for a full report."


class Registrar:
    """Adds results, pushed files and checked exports to the registry, and removes the versions that nothing needs."""

    def __init__(
        self,
        models: ModelRegistry,
        job_table: JobTable,
        nodes: NodeTable,
        files: StoredFiles,
        audit: AuditTrail,
        operators: Operators,
        effects: EffectQueue,
        *,
        keep_versions: int | None,
        on_export: Callable[[float], None],
    ) -> None:
        """`keep_versions` is the number of versions to keep per name and operator (`Rules.keep`), or None for all.

        `on_export` is called with the current time whenever an export succeeds or fails.
        """
        self._models = models
        self._job_table = job_table
        self._nodes = nodes
        self._files = files
        self._audit = audit
        self._operators = operators
        self._effects = effects
        self._keep_versions = keep_versions
        self._on_export = on_export
        self._protected_refs = {version.ref for version in models}
        self._protected_until: float | None = None
        files.claims.append(self._needed_digests)  # protects these files from garbage collection
        complete_records(models, job_table)

    def add(self, now: float, version: ModelVersion) -> ModelVersion:
        """Register a version under the next number, and prune the old versions beyond the limit."""
        numbers_in_use = [
            number for job in self._job_table.jobs for name, number in job.model_versions() if name == version.name
        ]
        owner = self._models.owner(version.name) or version.user
        if owner != version.user and not self._operators.may_change(version.user, owner):  # the owner was quicker
            version = replace(version, set_aside=f"its name belongs to {owner}")
        version = replace(version, created_at=now, name_owner=owner)
        version = self._models.add(version, after=max(numbers_in_use, default=0))
        if self._keep_versions is not None:
            self._prune(now, version, self._keep_versions)
        return version

    def on_result(self, now: float, entry: JobEntry, files: ResultFiles) -> None:
        """Register a job's result, whose files are stored already.

        It queues only journal rows and no other I/O, so that they are written in the same transaction as the end of the
        job.
        """
        job = entry.job
        if files.model is not None:
            version = _version_from_result(entry, files.model)
            nodes = job_training_nodes(entry, self._models)
            version = replace(version, provenance=self._base_provenance(entry), nodes=nodes)
            is_refit = entry.file.retrain and entry.file.learns_machines  # it keeps all that its parent has learned
            reason = None if is_refit else shortfall(self._models, version, bool(job.stop_reason))
            version = self.add(now, replace(version, set_aside=reason or UNSET))
            job.registered_as = version.number
            self._effects.write(entry.log.add(now, f"its model is {version.ref} in the registry"))
        job.personalised_models = files.personalised
        if job.personalised_digests:
            line = (
                f"its result has the personalised models of {len(job.personalised_digests)} of "
                f"{len(job.personalised_models)} nodes"
            )
            self._effects.write(entry.log.add(now, line))
        for export in files.exports:
            job.digest = ""  # the result of an export job is a list of exports, and has no weights
            # `pinned_model` is the (name, number) of the version that the job was submitted to export.
            if job.pinned_model and (exported := self._models.get(*job.pinned_model)):
                self._accept_export(exported, export, entry)

    def on_checked(self, now: float, outcome: CheckOutcome) -> None:
        """Apply the outcome of the child process that has checked a pushed file or an export."""
        check = outcome.check
        if check != self._models.checks.running:
            return  # the check was requested before the coordinator last reloaded its state
        if outcome.export is not None and not all(map(self._files.has, files_of(outcome.export))):
            outcome = CheckOutcome(
                check,
                "unknown",
                reason="one of its files is missing or damaged on the disk of the coordinator; try again",
            )
        self._models.checks.finish(now, outcome)
        if not check.number:  # a pushed file has no version number yet
            self._on_pushed(now, outcome)
        elif version := self._models.get(check.name, check.number):
            reason = "it is served as it was stored, and could not be cut: " * check.cuts_again + outcome.reason
            self._models.set_export(version, check.precision, outcome.export or reason, check.card)
            self._on_export(now)

    def on_timer(self, now: float) -> None:
        self._models.checks.on_timer(now)
        self._protected_until = self._protected_until or now + ADOPTION_GRACE_S
        if now >= self._protected_until:
            self._protected_refs.clear()

    def _base_provenance(self, entry: JobEntry) -> Provenance | UnsetType:
        """Return the origin of the pretrained model that the job has fine-tuned, if any."""
        if (section := pretrained_of(entry.file.model)) is None:
            return UNSET
        return next((version.provenance for version in self._models if version.source == section.pinned.file), UNSET)

    def _accept_export(self, version: ModelVersion, export: Export, entry: JobEntry) -> None:
        """Queue a check of an export that a node made, if the job's user may change the version."""
        user = entry.job.user
        if export.precision == "float32" and not needs_torch(version) and export.exit_table is None:
            # Without torch and early exits the coordinator can make this export itself, so it does not trust the node.
            self._models.export(version, "float32")
        elif not self._operators.may_change(user, version.user):
            self._models.set_export(version, export.precision, f"operator {user!r} may export its own versions only")
        else:
            self._models.checks.add(replace(export_check_for(version, export), card=_card_for_export(version, entry)))

    def _on_pushed(self, now: float, outcome: CheckOutcome) -> None:
        check = outcome.check
        if outcome.verdict == "sound":  # the file is valid
            version = ModelVersion(
                name=check.name,
                source=check.source,
                format="onnx" if outcome.card is None else "safetensors",
                user=check.user,
                card=outcome.card,
                exports={} if outcome.export is None else {outcome.export.precision: outcome.export},
            )
            self.add(now, replace(version, set_aside=shortfall(self._models, version) or UNSET))
            complete_cards(self._models)  # the file may be of any release, and the ancestor of another
        else:
            self._audit.record_refusal(now, check.user, PushModel.command, check.name, outcome.reason)

    def _prune(self, now: float, newest: ModelVersion, keep_versions: int) -> None:
        """Remove old versions that are neither tagged nor in use.

        Each operator's versions are counted separately. Otherwise one could delete another's by pushing.
        """
        uses = model_uses(self._job_table, self._nodes, self._models)
        user_versions = [version for version in self._models.versions(newest.name) if version.user == newest.user]
        # However many versions are set aside after it, the last good one must stay. The newest may follow yet.
        earlier = user_versions[:-1]
        last_good = [version for version in earlier if not version.set_aside][-1:]
        kept = last_good if any(version.set_aside for version in user_versions[-2:]) else []
        for version in user_versions[:-keep_versions]:
            if not (version in kept or version.tags or version.ref in uses or version.ref in self._protected_refs):
                self._models.remove(version.name, version.number)
                # The empty string is the request id, since no user has asked for this.
                self._audit.record_change(
                    now, COORDINATOR, "", RemoveModel.command, f"{version.ref} keep={keep_versions}"
                )

    def _needed_digests(self) -> Iterator[str]:
        """Yield the digests of the files to keep. An unreadable record could name any file, so it keeps all."""
        if self._models.unreadable:
            yield from self._files.store.names()
        yield from (file.digest for version in self._models for file in version.files)
        for job in self._job_table.live_jobs:  # the version's export may have been replaced since
            served_versions = job.serving.all_versions if job.serving else ()
            served_files = (file for served in served_versions for file in files_of(served.export))
            yield from (file.digest for file in (*job.files, *served_files))
        yield from (digest for job in self._job_table.jobs for digest in job.personalised_digests)
        for check in self._models.checks:
            # `claimed_export` is one that a node has made and that is not verified yet.
            export_files = files_of(check.claimed_export) if check.claimed_export else ()
            yield from (file.digest for file in (check.source, *export_files))


def _card_for_export(version: ModelVersion, entry: JobEntry) -> ModelCard | None:
    """Return the version's model card, with the Learner that this export job ran."""
    requested = registered_model(entry.file)
    if version.card and requested and requested.card:
        return replace(version.card, learner=requested.card.learner)
    return version.card


def _version_from_result(entry: JobEntry, source: StoredFile) -> ModelVersion:
    job = entry.job
    retrain = entry.file.retrain
    metrics = without_breakdowns(job.metrics)
    reads_data = entry.method.reads_data and entry.file.learner is UNSET
    if retrain and not entry.file.learns_machines:
        # `old_rows` is the fraction of each batch that comes from the job's `data` section.
        reads_data = reads_data and retrain.old_rows > 0
    primary_metrics = {
        metric.name: metrics[metric.name] for metric in entry.method.headline_of(entry.file) if metric.name in metrics
    }
    return ModelVersion(
        name=job.name,
        source=source,
        user=job.user,
        job=job.id,
        method=job.method,
        data=entry.file.data.name if reads_data else "",
        data_keys={key: value for key, value in job.spec.get("data", {}).items() if key in DATA_KEYS and reads_data},
        seed=entry.file.seed,
        rounds=entry.history.newest_round,
        metrics=primary_metrics | metrics,
        baseline=baseline_of(job.metrics, job.inputs),
        report=job_report(entry),
        card=build_model_card(entry),
        parent=retrain.model if retrain else UNSET,
        reason=printable(retrain.reason, 500) if retrain else UNSET,
    )


def complete_records(models: ModelRegistry, job_table: JobTable) -> None:
    """Add the privacy budget of their ancestors to jobs and versions, and to versions their report and their nodes.

    This cannot be a migration of the journal, because a version's record may come from its copy beside the model files,
    and a model card from a pushed file. The stored records stay as they are until they change for another reason.
    """
    for job in job_table.jobs:
        job.inherited_privacy = job.inherited_privacy or inherited_account(job.spec, models)
    complete_cards(models)
    for version in models:
        report, nodes = version.report, version.nodes
        if version.job and report is UNSET:
            report = report_from_metrics(version, NO_COUNTS_NOTE)
        entry = job_table.get(version.job) if nodes is UNSET else None
        if entry and (entry.job.name, entry.job.registered_as) == (version.name, version.number):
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
