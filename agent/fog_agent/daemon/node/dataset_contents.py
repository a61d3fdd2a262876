"""What the data sets of this node hold. A child process opens them, because the agent imports neither numpy nor torch."""

from __future__ import annotations

import importlib.util
import threading
from collections.abc import Callable, Mapping

import msgspec
from msgspec import Struct

from fog_agent.daemon.node.run_in_child import run_module
from fog_common.wire.data.contents import Contents


class Opened(Struct, frozen=True):
    """The data sets were opened."""

    contents: tuple[Contents, ...]


def open_later(sets: Mapping[str, str], on_event: Callable[[Opened], None]) -> None:
    """Open data sets in the background. sets: name -> path."""
    threading.Thread(target=lambda: on_event(Opened(tuple(opened(sets, headers=True)))), name="data sets", daemon=True).start()


def opened(sets: Mapping[str, str], headers: bool = False) -> list[Contents]:
    """Contents of data sets, by name. Only their names if this machine lacks numpy, which reads them.

    headers: of images and large arrays nothing else is read, and errors quote no value, as the announcement needs it.
    """
    readable = importlib.util.find_spec("numpy") is not None
    return [_opened(name, sets[name], headers) if readable else Contents(name) for name in sorted(sets)]


def _opened(name: str, path: str, headers: bool) -> Contents:
    """Each set has a process of its own, so that one that needs more memory than there is ends only its reader."""
    output, failure = run_module("fog_learning.data.contents", name, path, *["headers"] * headers)
    if not failure:
        return msgspec.json.decode(output, type=Contents)
    return Contents(name, problem=f"{path} cannot be opened: {failure.unsealed if headers else failure}")
