"""Chooses the version that `serve` and `rollout` mean by a model's name alone, for clients and coordinator alike."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from fog_common.errors import Refused
from fog_common.wire.text import format_list

MAX_NAMED_VERSIONS: Final = 3


class VersionChoice(NamedTuple):
    ref: str
    """`NAME:N`."""
    note: str = ""
    """Which newer versions were skipped and why, or '' if none was."""


def choose_newest_usable(name: str, set_aside: Mapping[int, str], in_use: Collection[int] = ()) -> VersionChoice:
    """Choose the newest version that is not set aside.

    Args:
        set_aside: For each of its versions, why it is set aside, or ''. There must be at least one.
        in_use: The versions that are being served or rolled out. They are never skipped.

    Raises:
        Refused: All versions are set aside.
    """
    skipped: list[str] = []
    for number in sorted(set_aside, reverse=True):
        if number in in_use or not set_aside[number]:
            ref = f"{name}:{number}"
            note = f"skipping {format_list(skipped, MAX_NAMED_VERSIONS)}, and taking {ref}" if skipped else ""
            return VersionChoice(ref, note)
        skipped.append(f"{name}:{number} ({set_aside[number]})")
    raise Refused(
        f"every version of {name} is set aside: {format_list(skipped, MAX_NAMED_VERSIONS)}; "
        f"train it again, or give the number to use one all the same, as in {name}:{max(set_aside)}"
    )
