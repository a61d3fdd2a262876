"""An agent's own spawner (`warm_spawner`): a child of the daemon that is started again whenever it ends, and ends with the daemon."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

from fog_agent.supervised import exit_reason
from fog_common.program.child import environment

log = logging.getLogger(__name__)

FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 600.0
"""Between two starts; the pause doubles, so that a machine without the memory for a spawner is not kept busy."""


class WarmSpawner:
    def __init__(self, path: Path) -> None:
        self.socket = ""
        """Where the spawner listens; '' while it is not ready, and workers start without it."""
        threading.Thread(target=self._keep, args=(str(path),), name="spawner", daemon=True).start()

    def _keep(self, path: str) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            began = time.monotonic()
            try:
                why = exit_reason(self._run(path))
            except OSError as error:
                why = f"cannot start: {error}"
            if time.monotonic() - began > LONGEST_PAUSE_S:
                pause_s = FIRST_PAUSE_S
            log.warning("spawner gone reason=%r again_in_s=%.0f", why, pause_s)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def _run(self, path: str) -> int:
        """Run one spawner to its end; returns its exit code."""
        tether = [sys.executable, "-m", "fog_common.program.tether", str(os.getpid())]
        command = [*tether, sys.executable, "-m", "fog_agent.process.spawner", "--socket", path]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment(), start_new_session=True) as process:
            for line in process.stdout or ():
                if line == b"ready\n":
                    self.socket = path
                    log.info("spawner ready pid=%d", process.pid)
            self.socket = ""
        return process.returncode
