"""Erases a node's expired captured requests in a child process, so that the daemon needs no SQLite.

python -m fog_agent.daemon.node.capture_expiry STATE_DIR
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path

from fog_agent.daemon.run_in_child import run_module

log = logging.getLogger(__name__)


def expire_in_child(state_dir: Path) -> None:
    """Erase the expired rows of all models, wait until that is done, and log what has failed."""
    output, failure = run_module(__name__, str(state_dir))
    for problem in output.decode(errors="replace").splitlines():
        log.warning("%s", problem)
    if failure:
        log.warning("captured requests cannot be checked for their age: %s", failure)


def _main() -> None:
    from fog_agent.shared.capture_store import expire_stores

    sys.stdout.write("\n".join(expire_stores(Path(sys.argv[1]))))


if __name__ == "__main__":
    _main()
