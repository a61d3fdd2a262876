"""The file format for captured examples: inputs that a node kept while serving a model, with their later labels.

A job retrains the model on them. This module imports only numpy, because the process that runs a user's own training
code also reads the file.
"""

from __future__ import annotations

import json
import zipfile
from collections.abc import Sequence
from typing import Any, BinaryIO, Final

import numpy as np

from fog_common.errors import ConfigError
from fog_learning.array_type import Array

CAPTURED_DATASET_NAME: Final = "~captured"
"""The key of this file among the paths of a node's data sets. It is not a valid name for a real data set."""
CAPTURED_FORMAT: Final = 1


def write_captured(stream: BinaryIO, inputs: Sequence[Array], dtypes: Sequence[str], y: Sequence[int]) -> None:
    """Write captured examples as an .npz file, with the inputs as x0, x1 …. An array of strings is stored as JSON.

    Args:
        inputs: One array for each input of the model.
        dtypes: The dtypes that the model takes, which may be wider than those of the arrays.
        y: The class index of each example.
    """
    arrays: dict[str, Any] = {
        f"x{index}": np.array(json.dumps(array.tolist()).encode()) if array.dtype == object else array
        for index, array in enumerate(inputs)
    }
    np.savez(stream, format=CAPTURED_FORMAT, y=np.array(y, np.int64), dtypes=np.array(dtypes, str), **arrays)


def read_captured(path: str, widen: bool = False) -> tuple[list[Array], Array]:
    """Return the input arrays and the class indices. A file without rows has no input arrays.

    With `widen`, the inputs are cast to the dtypes that the model takes.

    Raises:
        ConfigError: The file cannot be read.
    """
    try:
        with np.load(path) as file:
            if file["format"] != CAPTURED_FORMAT:
                raise ValueError("a later release has written them")
            stored = [(file[f"x{index}"], str(dtype)) for index, dtype in enumerate(file["dtypes"])]
            y = file["y"]
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile) as error:
        raise ConfigError(
            f"the job's copy of the captured examples cannot be read ({error}); submit the job again"
        ) from None
    inputs = []
    for x, dtype in stored:
        if x.dtype.kind == "S":  # strings, stored as JSON
            inputs.append(np.array(json.loads(x.item()), object))
        else:
            inputs.append(x.astype(dtype) if widen else x)
    return inputs, y
