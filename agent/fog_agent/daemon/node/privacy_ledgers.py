"""Reads and creates the node's privacy ledgers, for heartbeats and for `fog-agent ledger`.

A ledger records how much of a data set's differential privacy budget has been spent. The node's owner sets the budgets
in the agent's configuration, and the worker processes that train on the data write the entries.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from fog_agent.shared.config import AgentConfig, datasets, state_dir
from fog_common.errors import ConfigError
from fog_common.privacy.ledger import FolderLedgerStore
from fog_common.wire.security.privacy import PrivacyLedgerState


class PrivacyLedgerReader:
    """Reads the ledgers again only when their files have changed."""

    def __init__(self, config: AgentConfig, state_folder: Path) -> None:
        self._ledgers = FolderLedgerStore(state_folder)
        self._budgets = config.policy.privacy_budgets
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


def check_budgets(config: AgentConfig) -> None:
    """Raise ConfigError for a budget that names no data set, because a typo would leave the data unprotected."""
    dataset_paths = datasets(config)
    if unknown := [name for name in config.policy.privacy_budgets if name not in dataset_paths]:
        raise ConfigError(
            f"policy.privacy_budgets: this node has no data set {unknown[0]} (it has "
            f"{', '.join(dataset_paths) or 'none'}); name it under `datasets`"
        )


def create(config: AgentConfig, names: Sequence[str]) -> None:
    """Create empty ledgers that belong to the owner of the state folder. Existing ledgers are left unchanged."""
    state_folder = state_dir(config)
    ledgers = FolderLedgerStore(state_folder)
    for name in names:
        if name not in config.policy.privacy_budgets:
            raise ConfigError(
                f"--create: {name} has no budget; add `policy: {{privacy_budgets: {{{name}: {{epsilon: "
                "8}}}` to the configuration first"
            )
        try:
            state_folder.mkdir(parents=True, exist_ok=True, mode=0o750)
            with ledgers.locked():
                ledgers.create(name)
            if os.geteuid() == 0:
                for path in (ledgers.folder, ledgers.path(name)):
                    os.chown(path, state_folder.stat().st_uid, state_folder.stat().st_gid, follow_symlinks=False)
        except OSError as error:
            raise ConfigError(
                f"cannot write {ledgers.path(name)}: {error.strerror}; run this as root, or as the agent's user"
            ) from None
