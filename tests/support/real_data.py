"""Finds public data sets in $FOGLEARN_DATA, or else in shared/data beside the checkout. Their tests skip without them.

conftest.py imports this module before it clears that variable.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

from support.paths import ROOT

# The workers of a parallel run start after FOGLEARN_DATA has been cleared, so they get the folder under another name.
FOLDER: Final = os.environ.get("FOGLEARN_DATA") or os.environ.get("TESTS_REAL_DATA") or str(ROOT.parent / "shared/data")
os.environ["TESTS_REAL_DATA"] = FOLDER


def real_data(name: str) -> Path:
    """Return the folder of a data set, or skip the test if it is missing."""
    if not Path(FOLDER, name).is_dir():
        pytest.skip(f"needs $FOGLEARN_DATA/{name}")
    return Path(FOLDER, name).resolve()
