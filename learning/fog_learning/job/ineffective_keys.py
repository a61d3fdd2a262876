"""Handles keys of a job file that its other settings leave without effect, so that its author is not misled.

`refuse_ineffective_keys` rejects the job, whereas yielding an `IneffectiveKeys` only gives a warning. A learning method
yields them from the function that it sets as `Method.idle`, whose `plan` is the job's parsed `method` section:

    def ineffective_keys(job, plan):
        if not plan.u_shaped:
            yield IneffectiveKeys("method", ("tail",), "only u_shaped: true reads it")
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct

from fog_common.errors import ConfigError


class IneffectiveKeys(Struct, frozen=True):
    """Keys of one section that have no effect in a job, whether or not its file has them."""

    section: str
    """Its dotted path, such as `method.consensus`."""
    keys: tuple[str, ...]
    why: str
    """The reason, as it is shown to the user."""
    instead: str = ""
    """What would give them an effect, such as "set mode: d2d". It is empty if the reason already says so."""


def refuse_ineffective_keys(section: Struct, path: str, keys: tuple[str, ...], reason: str) -> None:
    """Raise ConfigError if one of these keys, which have no effect in this job, differs from its default.

    `path` is the section's dotted path, and `reason` is shown to the user.
    """
    defaults = type(section)()
    for key in keys:
        if getattr(section, key) != getattr(defaults, key):
            raise ConfigError(f"{path}.{key}: {reason}; remove the key")


def ineffective_key_warnings(ineffective_keys: Iterable[IneffectiveKeys], raw_job: Mapping[str, Any]) -> dict[str, str]:
    """Return a warning, by dotted key, for each of the keys that the job's author has written.

    A key that is null, false, 0 or empty asks for nothing, and gets no warning.
    """
    warnings: dict[str, str] = {}
    for ineffective in ineffective_keys:
        section: Any = raw_job
        for name in ineffective.section.split("."):
            section = section.get(name) if isinstance(section, Mapping) else None
        for key in ineffective.keys:
            if isinstance(section, Mapping) and section.get(key):
                remedy = f"remove it, or {ineffective.instead}" if ineffective.instead else "remove it"
                warnings.setdefault(
                    f"{ineffective.section}.{key}", f"this key has no effect: {ineffective.why}; {remedy}"
                )
    return warnings
