"""Performs CheckModel with `python -m fog_learning.serving.export`, which limits its own memory and time. The coordinator never parses a model."""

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
from fog_common.files.folder import FileFolder
from fog_common.system.child_process import environment
from fog_common.system.die_with_parent import tethered
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import Export
from fog_common.wire.text import printable
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.result_files import MAX_DESCRIPTION_BYTES
from fog_coordinator.shell.shared_files import SharedFiles
from fog_coordinator.state.effects import CheckModel

log = logging.getLogger(__name__)

EXPORTER: Final = (sys.executable, "-m", "fog_learning.serving.export")
LONGEST_S: Final = 3600.0
"""For a child that outlives its own limits."""
LONGEST_WHY: Final = 500


class Checker:
    """One thread runs one child at a time; the kernel kills the child when the coordinator is gone."""

    def __init__(
        self,
        state_dir: Path,
        done: Callable[[CheckOutcome], None],
        command: Sequence[str] = EXPORTER,
        limit_s: float = LONGEST_S,
        shared: SharedFiles | None = None,
    ) -> None:
        """done: called by that thread."""
        self._files, self._scratch = FileFolder.under(state_dir), state_dir / "check"
        self._shared = shared
        self._done, self._command, self._limit_s = done, command, limit_s
        self._checks: queue.SimpleQueue[CheckModel] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="checker", daemon=True)

    def submit(self, check: CheckModel) -> None:
        self._checks.put(check)
        if self._thread.ident is None:
            self._thread.start()

    def run(self, check: CheckModel) -> CheckOutcome:
        """Wait for the child. Raises nothing."""
        try:
            if self._shared is not None:
                self._shared.pull(file.digest for file in (check.source, *(files_of(check.claimed) if check.claimed else ())))
            if not self._is_intact(check):
                why = f"files/{check.source.digest} in the coordinator's state folder is missing or damaged: restore it from a backup"
                return CheckOutcome(check, "unknown", why=why)
            shutil.rmtree(self._scratch, ignore_errors=True)
            self._scratch.mkdir()
            outcome = self._outcome(check, self._call(check))
            if self._shared is not None and outcome.export is not None:
                self._shared.push(file.digest for file in files_of(outcome.export))
            return outcome
        except subprocess.TimeoutExpired:
            return CheckOutcome(check, "unknown", why=f"the check took more than {self._limit_s:g} s")
        except TooLarge as error:
            return CheckOutcome(check, "broken", why=f"the model's description takes {error.size_bytes} B, more than {error.limit_bytes} B")
        except Exception as error:  # the queue must go on
            return CheckOutcome(check, "unknown", why=f"on the coordinator, the check failed: {printable(str(error), LONGEST_WHY)}")
        finally:
            shutil.rmtree(self._scratch, ignore_errors=True)

    def _work(self) -> None:
        while True:
            outcome = self.run(check := self._checks.get())
            log.info("model checked model=%s file=%s verdict=%s why=%s", check.name, check.source.digest[:12], outcome.verdict, outcome.why)
            self._done(outcome)

    def _is_intact(self, check: CheckModel) -> bool:
        """Damaged weights would give an export that loads, and answers wrongly."""
        hasher, source, step = blake3(), check.source, 1 << 20
        if self._files.size(source.digest) != source.size_bytes:
            return False
        for offset in range(0, source.size_bytes, step):
            hasher.update(self._files.read(source.digest, offset, step))
        return str(hasher.hexdigest()) == source.digest

    def _call(self, check: CheckModel) -> int:
        """The child's exit code."""
        arguments = [str(self._files.path(check.source.digest)), str(self._files.folder), f"--card-out={self._scratch / 'card-out'}"]
        for option, value in (("card", check.card), ("claimed", check.claimed)):
            if value is not None:
                (self._scratch / option).write_bytes(msgspec.json.encode(value))
                arguments.append(f"--{option}={self._scratch / option}")
        command = tethered(*self._command, *arguments)
        with open(self._scratch / "output", "wb") as output:
            # In a session of its own, Ctrl-C ends the coordinator without a failure of the check.
            child = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=output, env=environment(), timeout=self._limit_s, start_new_session=True, check=False
            )
        return child.returncode

    def _outcome(self, check: CheckModel, code: int) -> CheckOutcome:
        output, described = self._read("output"), self._read("card-out")
        card = msgspec.json.decode(described, type=ModelCard) if described else None
        if code == 0:
            return CheckOutcome(check, "sound", msgspec.json.decode(output, type=Export), card)
        if code == Refused.exit_code and card is not None:
            return CheckOutcome(check, "sound", None, card)
        why = printable(output.decode(errors="replace").strip(), LONGEST_WHY) or f"the check ended with exit code {code}"
        if code in (ConfigError.exit_code, Refused.exit_code):
            return CheckOutcome(check, "broken", why=why)
        return CheckOutcome(check, "unknown", why=f"on the coordinator, {why}")

    def _read(self, name: str) -> bytes:
        path = self._scratch / name
        size_bytes = path.stat().st_size if path.exists() else 0
        if size_bytes > MAX_DESCRIPTION_BYTES:
            raise TooLarge(size_bytes, MAX_DESCRIPTION_BYTES)
        return path.read_bytes() if size_bytes else b""
