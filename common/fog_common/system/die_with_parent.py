"""Ties a child's life to its parent's. On Linux, the kernel kills the child once the thread that started it is gone.

    python -m fog_common.system.die_with_parent PARENT_PID COMMAND…

This is a wrapper program and not a `preexec_fn`, because a process with threads must run no code between fork and exec.
On other systems the wrapper only runs the command, and the child must notice by itself that its parent is gone.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def command_tied_to_parent(*command: str) -> list[str]:
    """Return a command that runs `command` tied to this process.

    The wrapper needs only the standard library, so Python starts isolated (-I) and without `site` (-S).
    """
    return [sys.executable, "-IS", __file__, str(os.getpid()), *command]


def die_with_parent(parent_pid: int) -> None:
    """Tie this process to its parent, even across exec. Exit at once if `parent_pid` is no longer its parent."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:  # the parent died before the call
        os._exit(1)


def raise_oom_score(score: int = 500) -> None:
    """Let the kernel kill this child, and not its parent, when memory runs out."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write(str(score))  # from -1000 (never kill) to 1000 (kill first)


if __name__ == "__main__":
    die_with_parent(int(sys.argv[1]))
    raise_oom_score()
    try:
        os.execvp(sys.argv[2], sys.argv[2:])
    except OSError as error:
        sys.exit(f"cannot run {sys.argv[2]}: {error.strerror}")
