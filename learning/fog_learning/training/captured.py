"""The file with the labelled rows on which a job retrains. Imports only numpy, because a Learner's process reads it, too."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Sequence
from typing import Any, BinaryIO, Final

import numpy as np

from fog_common.errors import ConfigError

Array = np.ndarray[Any, Any]

CAPTURED_DATASET_NAME: Final = "~captured"
"""Its name among the paths of a node's data sets. No data set can have it."""
CAPTURED_FORMAT: Final = 1


def write_captured(stream: BinaryIO, inputs: Sequence[Array], dtypes: Sequence[str], y: Sequence[int]) -> None:
    """inputs: one array for each of the model's. dtypes: those that the model takes, which may be wider."""
    arrays: dict[str, Any] = {
        f"x{index}": np.array(json.dumps(each.tolist()).encode()) if each.dtype == object else each
        for index, each in enumerate(inputs)
    }
    np.savez(stream, format=CAPTURED_FORMAT, y=np.array(y, np.int64), dtypes=np.array(dtypes, str), **arrays)


def read_captured(path: str, widen: bool = False) -> tuple[list[Array], Array]:
    """Return the inputs and the numbers of the classes; no inputs without rows. widen: to the model's types. ConfigError."""
    try:
        with np.load(path) as file:
            if file["format"] != CAPTURED_FORMAT:
                raise ValueError("a later release has written them")
            stored, y = [(file[f"x{index}"], str(dtype)) for index, dtype in enumerate(file["dtypes"])], file["y"]
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile) as error:
        raise ConfigError(
            f"the job's copy of the captured examples cannot be read ({error}); submit the job again"
        ) from None
    return [
        np.array(json.loads(x.item()), object) if x.dtype.kind == "S" else x.astype(dtype) if widen else x
        for x, dtype in stored
    ], y
