"""Public data sets that the person who tests has in $FOGLEARN_DATA. conftest.py imports this before it clears the variable."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

FOLDER: Final = os.environ.get("FOGLEARN_DATA", "")


def real_data(name: str) -> Path:
    """The folder of a data set. The test is skipped without it."""
    if not (FOLDER and Path(FOLDER, name).is_dir()):
        pytest.skip(f"needs $FOGLEARN_DATA/{name}")
    return Path(FOLDER, name).resolve()
