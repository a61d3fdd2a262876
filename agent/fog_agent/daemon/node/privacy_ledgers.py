"""Reads and creates the node's privacy ledgers, for heartbeats and for `fog-agent ledger`.

A ledger records how much of a data set's differential privacy budget has been spent. The node's owner sets the budgets
in the agent's configuration, and the worker processes that train on the data write the entries.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from fog_agent.daemon.recording.datasets import find_recorded_datasets
from fog_agent.daemon.recording.store import RecordingStore
from fog_agent.shared.config import AgentConfig, datasets, state_dir
from fog_common.errors import ConfigError, explain_os_error
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import FolderLedgerStore
from fog_common.wire.security.privacy import PrivacyLedgerState


class PrivacyLedgerReader:
    """Reads the ledgers again only when their files have changed."""

    def __init__(self, config: AgentConfig, state_folder: Path) -> None:
        self._ledgers = FolderLedgerStore(state_folder)
        self._budgets = _budgets_by_ledger(config, state_folder)
        self._file_stats: object = None
        self._states: tuple[PrivacyLedgerState, ...] = ()

    def states(self) -> tuple[PrivacyLedgerState, ...]:
        try:
            file_stats = {
                entry.name: (entry.stat().st_ctime_ns, entry.stat().st_size)
                for entry in os.scandir(self._ledgers.folder)
            }
        except OSError:
            file_stats = {}
        if file_stats != self._file_stats:
            self._states = self._ledgers.states(self._budgets)
            self._file_stats = file_stats
        return self._states


def _budgets_by_ledger(config: AgentConfig, state_folder: Path) -> dict[str, PrivacyBudget]:
    """Return the configured budgets, and those that recorded data sets keep although their lines were removed."""
    return config.policy.privacy_budgets | find_recorded_datasets(config, state_folder).source_budgets


def check_budgets(config: AgentConfig) -> None:
    """Raise ConfigError for a budget that names no data set or source, because a typo would leave data unprotected."""
    if not config.policy.privacy_budgets:
        return
    store = RecordingStore(state_dir(config))
    source_by_recorded_name = {recording.name: recording.source for recording in store.recordings()}
    dataset_paths = datasets(config)
    known_names = {*dataset_paths, *config.sources, *source_by_recorded_name.values(), *store.budgets()}
    for name in config.policy.privacy_budgets:
        if name in known_names:
            continue
        if source := source_by_recorded_name.get(name):
            raise ConfigError(
                f"policy.privacy_budgets: {name} is recorded from {source}, and shares its budget with all other "
                f"recordings of that source; give the budget to {source} instead"
            )
        raise ConfigError(
            f"policy.privacy_budgets: this node has no data set {name} (it has "
            f"{', '.join(dataset_paths) or 'none'}); name it under `datasets`, or name one of its `sources`"
        )


def create(config: AgentConfig, names: Sequence[str]) -> None:
    """Create empty ledgers that belong to the owner of the state folder. Existing ledgers are left unchanged."""
    state_folder = state_dir(config)
    ledgers = FolderLedgerStore(state_folder)
    source_by_recorded_name = find_recorded_datasets(config, state_folder).sources
    for name in (source_by_recorded_name.get(name, name) for name in names):
        if name not in _budgets_by_ledger(config, state_folder):
            raise ConfigError(
                f"--create: {name} has no budget; add `policy: {{privacy_budgets: {{{name}: {{epsilon: "
                "8}}}` to the configuration first"
            )
        with explain_os_error(f"cannot write {ledgers.path(name)}", "run this as root, or as the agent's user"):
            state_folder.mkdir(parents=True, exist_ok=True, mode=0o750)
            with ledgers.locked():
                ledgers.create(name)
            if os.geteuid() == 0:
                for path in (ledgers.folder, ledgers.path(name)):
                    os.chown(path, state_folder.stat().st_uid, state_folder.stat().st_gid, follow_symlinks=False)
