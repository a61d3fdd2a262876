"""Starts the children that must not outlive their parent."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from subprocess import DEVNULL, Popen
from typing import IO, Any

from fog_common.system.child_process import child_environment
from fog_common.system.die_with_parent import command_tied_to_parent


def module_command(module: str, *arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", module, *arguments)


def start_child(
    command: Sequence[str], env: Mapping[str, str] = {}, output: int | IO[bytes] | None = DEVNULL, **options: Any
) -> Popen[bytes]:
    """Start a child that the kernel kills when the calling thread ends. `options` are further ones of `Popen`.

    `env` is added to this process's environment. By default the child is silent, since a library's messages may quote
    private data, and has a session of its own, so that Ctrl-C reaches only the parent.
    """
    options = {"stdin": DEVNULL, "stdout": output, "stderr": output, "start_new_session": True, **options}
    return Popen(command_tied_to_parent(*command), env=child_environment(**env), **options)
