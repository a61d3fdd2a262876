"""Keys that have no effect in a job: `refuse_idle` refuses them, and an `Idle` only warns the job's author. Pure.

def idle(job, plan):                # the descriptor's field `idle`
    if not plan.u_shaped:
        yield Idle("method", ("tail",), "only u_shaped: true reads it")
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct

from fog_common.errors import ConfigError


class Idle(Struct, frozen=True):
    """Keys of one section that have no effect in a job, whether or not its file has them."""

    section: str
    """Its dotted path, such as `method.consensus`."""
    keys: tuple[str, ...]
    why: str
    """The reason, for a person."""
    instead: str = ""
    """What would give them an effect, as in "set mode: d2d"; '' if the reason says it."""


def refuse_idle(section: Struct, path: str, keys: tuple[str, ...], why: str) -> None:
    """ConfigError if one of these keys, which have no effect in this job, differs from its default. why: the reason, for a person."""
    plain = type(section)()
    for key in keys:
        if getattr(section, key) != getattr(plain, key):
            raise ConfigError(f"{path}.{key}: {why}; remove the key")


def idle_warnings(found: Iterable[Idle], written: Mapping[str, Any]) -> dict[str, str]:
    """Dotted key -> warning, for those of the keys that the job has as it was written. One that is null, false, 0 or empty asks for nothing."""
    warnings: dict[str, str] = {}
    for idle in found:
        section: Any = written
        for name in idle.section.split("."):
            section = section.get(name) if isinstance(section, Mapping) else None
        for key in idle.keys:
            if isinstance(section, Mapping) and section.get(key):
                remedy = f"remove it, or {idle.instead}" if idle.instead else "remove it"
                warnings.setdefault(f"{idle.section}.{key}", f"this key has no effect: {idle.why}; {remedy}")
    return warnings
