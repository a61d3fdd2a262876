"""Checks model files and exports them to ONNX in a child process, so that the coordinator never parses one itself.

The child is `python -m fog_learning.serving.export`, which limits its own memory and time. It either makes the export,
or verifies one that a node claims to have made. It also returns the model's card, which describes its architecture,
inputs and outputs. A check's verdict is "sound" if the model is usable, "broken" if the model is at fault, and
"unknown" if the check itself has failed.
"""

from __future__ import annotations

import logging
import queue
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from fog_common.errors import ConfigError, Refused, TooLarge
from fog_common.files.folder import FolderFileStore
from fog_common.system.child_process import child_environment
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import Export
from fog_common.wire.text import printable
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.projects import job_base_weights
from fog_coordinator.registry.result_files import MAX_DESCRIPTION_BYTES
from fog_coordinator.shell.shared_files import SharedFiles
from fog_coordinator.state.effects import CheckModel

log = logging.getLogger(__name__)

EXPORT_COMMAND: Final = (sys.executable, "-m", "fog_learning.serving.export")
CHECK_TIMEOUT_S: Final = 3600.0
"""A backstop for a child that outlives its own limits."""
MAX_REASON_CHARS: Final = 500


class ModelChecker:
    """Runs the checks that the coordinator requests, on one thread and one child at a time.

    The kernel kills the child if the coordinator dies.
    """

    def __init__(
        self,
        state_dir: Path,
        on_done: Callable[[CheckOutcome], None],
        command: Sequence[str] = EXPORT_COMMAND,
        timeout_s: float = CHECK_TIMEOUT_S,
        shared_files: SharedFiles | None = None,
    ) -> None:
        """Set up the checker. `on_done` is called on its thread with each outcome.

        `shared_files` syncs the local files with a store that several coordinators share, if there is one.
        """
        self._files = FolderFileStore.in_state_dir(state_dir)
        self._scratch = state_dir / "check"
        self._shared_files = shared_files
        self._on_done = on_done
        self._command = command
        self._timeout_s = timeout_s
        self._checks: queue.SimpleQueue[CheckModel] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run_checks, name="checker", daemon=True)

    def submit(self, check: CheckModel) -> None:
        self._checks.put(check)
        if self._thread.ident is None:
            self._thread.start()

    def run(self, check: CheckModel) -> CheckOutcome:
        """Run one check and wait for its outcome. Errors are returned in the outcome, not raised."""
        try:
            if self._shared_files is not None:
                claimed_files = files_of(check.claimed_export) if check.claimed_export else ()
                base_files = job_base_weights({"model": check.card.model}).values() if check.card else ()
                self._shared_files.pull(file.digest for file in (check.source, *claimed_files, *base_files))
            if not self._is_intact(check):
                reason = (
                    f"files/{check.source.digest} in the coordinator's state folder is missing or damaged: "
                    "restore it from a backup"
                )
                return CheckOutcome(check, "unknown", reason=reason)
            shutil.rmtree(self._scratch, ignore_errors=True)
            self._scratch.mkdir()
            outcome = self._parse_outcome(check, self._run_child(check))
            if self._shared_files is not None and outcome.export is not None:
                self._shared_files.push(file.digest for file in files_of(outcome.export))
            return outcome
        except subprocess.TimeoutExpired:
            return CheckOutcome(check, "unknown", reason=f"the check took more than {self._timeout_s:g} s")
        except TooLarge as error:
            return CheckOutcome(
                check,
                "broken",
                reason=f"the model's description takes {error.size_bytes} B, more than {error.limit_bytes} B",
            )
        except Exception as error:  # the thread must survive to run the next check
            return CheckOutcome(
                check,
                "unknown",
                reason=f"on the coordinator, the check failed: {printable(str(error), MAX_REASON_CHARS)}",
            )
        finally:
            shutil.rmtree(self._scratch, ignore_errors=True)

    def _run_checks(self) -> None:
        while True:
            check = self._checks.get()
            outcome = self.run(check)
            log.info(
                "model checked model=%s file=%s verdict=%s why=%s",
                check.name,
                check.source.digest[:12],
                outcome.verdict,
                outcome.reason,
            )
            self._on_done(outcome)

    def _is_intact(self, check: CheckModel) -> bool:
        """Whether the model file matches its digest.

        Damaged weights would give an export that loads but answers wrongly.
        """
        hasher = blake3()
        source = check.source
        chunk_bytes = 1 << 20
        if self._files.size(source.digest) != source.size_bytes:
            return False
        for offset in range(0, source.size_bytes, chunk_bytes):
            hasher.update(self._files.read(source.digest, offset, chunk_bytes))
        return str(hasher.hexdigest()) == source.digest

    def _run_child(self, check: CheckModel) -> int:
        """Run the child and return its exit code."""
        arguments = [
            str(self._files.path(check.source.digest)),
            str(self._files.folder),
            f"--card-out={self._scratch / 'card-out'}",
        ]
        for option, value in (("card", check.card), ("claimed", check.claimed_export)):
            if value is not None:
                (self._scratch / option).write_bytes(msgspec.json.encode(value))
                arguments.append(f"--{option}={self._scratch / option}")
        command = command_tied_to_parent(*self._command, *arguments)
        with open(self._scratch / "output", "wb") as output:
            # A new session keeps the coordinator's Ctrl-C from the child, where it would look like a failed check.
            child = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                env=child_environment(),
                timeout=self._timeout_s,
                start_new_session=True,
                check=False,
            )
        return child.returncode

    def _parse_outcome(self, check: CheckModel, exit_code: int) -> CheckOutcome:
        output = self._read_scratch_file("output")
        card_json = self._read_scratch_file("card-out")
        card = msgspec.json.decode(card_json, type=ModelCard) if card_json else None
        if exit_code == 0:
            return CheckOutcome(check, "sound", msgspec.json.decode(output, type=Export), card)
        if exit_code == Refused.exit_code and card is not None:
            # The model is usable, but cannot be exported.
            return CheckOutcome(check, "sound", None, card)
        reason = (
            printable(output.decode(errors="replace").strip(), MAX_REASON_CHARS)
            or f"the check ended with exit code {exit_code}"
        )
        if exit_code in (ConfigError.exit_code, Refused.exit_code):
            return CheckOutcome(check, "broken", reason=reason)
        return CheckOutcome(check, "unknown", reason=f"on the coordinator, {reason}")

    def _read_scratch_file(self, name: str) -> bytes:
        path = self._scratch / name
        size_bytes = path.stat().st_size if path.exists() else 0
        if size_bytes > MAX_DESCRIPTION_BYTES:
            raise TooLarge(size_bytes, MAX_DESCRIPTION_BYTES)
        return path.read_bytes() if size_bytes else b""
