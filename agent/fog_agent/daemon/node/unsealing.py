"""Decrypts the sealed (end-to-end encrypted) chunks of a downloaded file.

A node's daemon downloads the files that its jobs need, and keeps such chunks on disk as they arrive, in a spool. A
child process decrypts ("opens") them with the node's private key, because the daemon does not import cryptography.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from fog_agent.daemon.run_in_child import call_in_child
from fog_common.disclosure import Problem
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.system.threads import start_thread


class UnsealingFinished(Struct, frozen=True):
    """The child process for the file with this digest has exited."""

    digest: str
    reason: str | None = None
    """Why some chunks could not be decrypted, or None if all were."""


def unseal_in_background(
    identity: IdentityConfig, state_dir: Path, digest: str, on_event: Callable[[UnsealingFinished], None]
) -> None:
    def unseal_and_report() -> None:
        reason = call_in_child(_unseal, identity, str(state_dir), digest)
        if isinstance(reason, Problem):
            reason = f"its chunks cannot be opened: {reason}"
        on_event(UnsealingFinished(digest, reason))

    start_thread("sealed pieces", unseal_and_report)


def _unseal(identity: IdentityConfig, state_dir: str, digest: str) -> str | None:
    """Decrypt the file's downloaded chunks, and return the reason of a failure or None."""
    from fog_common.files.folder import FolderFileStore
    from fog_common.files.sealed_chunks import ChunkOpener, open_spool
    from fog_common.identity.keyring import Keyring

    try:
        store = FolderFileStore.in_state_dir(Path(state_dir))
        return open_spool(store, digest, ChunkOpener(Keyring.read(identity)))
    except ConfigError as error:
        return str(error)
