"""Recognises the folders that operating systems, network shares and sync programs put beside people's files."""

from __future__ import annotations

import re
from typing import Final

_SYSTEM_FOLDER: Final = re.compile(
    r"""
    (\.|__).*                                                   # hidden, such as .Trashes, .snapshot and __MACOSX
    | [#@~$](recycle|recycler|recycle\.bin|recycle[ _-]?bin|snapshots?)  # Synology, QNAP, NetApp, Windows
    | @(eadir|tmp|sharebin|sharesnap|recently-snapshot|transcode|__thumb|synologydrive.*)
    | recycler | network\ recycle\ bin(\ \d+)? | trashbox       # Windows XP, older QNAP, Buffalo
    | system\ volume\ information | found\.\d{3} | dfsrprivate | @gmt-[\d.-]+  # Windows and its shadow copies
    | network\ trash\ folder | temporary\ items | thevolumesettingsfolder | thefindbycontentfolder  # macOS shares
    | lost\+found | lost\.dir                                   # Linux, Android
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
"""Plain words such as `recycle`, `recycled` and `trash` are missing on purpose, since they are classes of waste."""


def is_system_name(name: str) -> bool:
    """Whether a file or folder of this name is hidden or belongs to the system, and so is no data."""
    return _SYSTEM_FOLDER.fullmatch(name) is not None
