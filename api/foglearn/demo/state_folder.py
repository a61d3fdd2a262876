"""The folder of a demo that keeps its state, so that it goes on with the same models, data and serving jobs.

What a later start needs to know, it reads from the agents' configuration files, which are JSON.
"""

from __future__ import annotations

import fcntl
import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError, FogError, explain_os_error
from fog_common.system.ports import HOST

LOCK_FILE: Final = "demo.lock"
"""It also marks the folder as a demo's."""


@dataclass(frozen=True, slots=True)
class EarlierDemo:
    """The fleet that has run in a folder. Without one, `datasets` is empty."""

    datasets: dict[str, dict[str, str]] = field(default_factory=dict)
    """Every node with data, and the paths of its data sets by name."""
    port: int = 0
    """The port of its broker, or 0 if that is taken now."""


@contextmanager
def open_state_folder(folder: Path) -> Iterator[EarlierDemo]:
    """Create the folder if need be, and keep other demos out of it for the duration of the `with` block."""
    with explain_os_error(f"--state: {folder} cannot be used as a folder"):
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()) and not (folder / LOCK_FILE).exists():
            raise ConfigError(f"--state: {folder} holds other files; name a new folder, or that of an earlier demo")
        lock = (folder / LOCK_FILE).open("a")
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(f"--state: another demo is running in {folder}; stop it with Ctrl-C first") from None
        yield _read_earlier_demo(folder)


def holds_verdicts_or_labels(folder: Path, own_verdicts: int = 0) -> bool:
    """Whether a person has given any to the stopped demo, beyond the `own_verdicts` of its story."""
    from fog_agent.shared.capture_config import stored_models
    from fog_agent.shared.capture_store import CaptureStore
    from fog_coordinator.alarms import records
    from fog_coordinator.restart.unreadable_rows import decode_rows
    from fog_coordinator.shell.journal import JOURNAL_FILE, Journal

    if not (folder / "coordinator" / JOURNAL_FILE).exists():
        return False
    try:
        with closing(Journal.in_folder(folder / "coordinator")) as journal:
            alarms = decode_rows(journal.load())[0][records.TABLE].values()
        states = (CaptureStore(node, model).state(0) for node in folder.iterdir() for model in stored_models(node))
        has_verdicts = sum(alarm.verdict is not None for alarm in alarms) > own_verdicts
        return has_verdicts or any(state.labelled or state.labels_total for state in states)
    except FogError:
        return True  # what cannot be read may hold some


def _read_earlier_demo(folder: Path) -> EarlierDemo:
    datasets: dict[str, dict[str, str]] = {}
    port = 0
    for file in sorted(folder.glob("agent-*.yaml")):
        try:
            config = json.loads(file.read_bytes())
            # The folder may have been moved, with the links that share out the photos.
            old_links = f"{Path(config.get('state_dir', '')).parent / 'data'}/"
            datasets[file.stem] = {
                name: str(folder / "data" / path.removeprefix(old_links)) if path.startswith(old_links) else path
                for name, path in config.get("datasets", {}).items()
            }
            port = int(config["broker"]["port"])
        except (ValueError, LookupError, TypeError, AttributeError):
            raise ConfigError(
                f"--state: {file} is not as the demo wrote it; delete that file, and give --data again"
            ) from None
    return EarlierDemo(datasets, port if _is_free(port) else 0)


def _is_free(port: int) -> bool:
    with suppress(OSError, OverflowError), socket.create_server((HOST, port)):
        return True
    return False
