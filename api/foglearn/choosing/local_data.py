"""Looks at a folder or file of this machine, as a node would look at its data set."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import MIN_ROWS, DatasetSummary
from fog_learning.data import dataset_search_paths
from fog_learning.data.known import DATASETS
from fog_learning.job.table_format import TableFormat
from foglearn.choosing.choice import Holding, Survey

THIS_MACHINE: Final = "this machine"
BUILT_IN_LABELS: Final = {"digits": "classes", "diabetes": "numbers"}


def built_in_contents(name: str) -> DatasetContents:
    entry = DATASETS[name]
    return DatasetContents(
        name,
        entry.train_examples,
        entry.test_examples,
        entry.input_shape,
        entry.classes,
        kind="arrays",
        labels=BUILT_IN_LABELS[name],
    )


def find_local_path(data: str) -> Path | None:
    """Return the folder or file that this is the path of, or else the folder of this name in $FOGLEARN_DATA."""
    candidates = [Path(data).expanduser(), *dataset_search_paths(data, {}, os.environ)] if data else []
    return next((path for path in candidates if os.path.exists(path)), None)


def name_for(path: Path) -> str:
    """Return a name for the job and the data set that resembles the name of the folder or file."""
    absolute = Path(os.path.abspath(path))
    stem = absolute.name if absolute.is_dir() else absolute.name.partition(".")[0]
    letters = unicodedata.normalize("NFKD", stem.casefold()).encode("ascii", "ignore").decode()
    return re.sub(r"[^a-z0-9]+", "-", letters).strip("-")[:32].rstrip("-") or "model"


def survey_this_machine(data: str) -> Survey:
    """Return what a path or a built-in data set holds. Raise ConfigError if there is no such thing."""
    if find_spec("numpy") is None:
        raise ConfigError("training on this machine needs numpy: pip install 'foglearn[serve]'")
    from fog_learning.data.contents import describe_dataset

    path = find_local_path(data)
    if path is None and data not in BUILT_IN_LABELS:
        raise ConfigError(f"{data}: there is no such folder or file; the built-in data sets are digits and diabetes")
    name = data if path is None else name_for(path)
    contents = built_in_contents(name) if path is None else describe_dataset(name, str(path), headers_only=True)
    if contents.problem and not contents.kind:  # the first text was meant for a fleet, and lacks the details
        contents = replace(contents, problem=describe_dataset(name, str(path)).problem or contents.problem)

    def read_table(nodes: Sequence[str], label: str, format: TableFormat) -> dict[str, DatasetSummary]:
        from fog_learning.data.stats.measure import survey_dataset

        assert path is not None
        return {THIS_MACHINE: survey_dataset(name, path, label, format, MIN_ROWS)}

    holding = Holding(
        node=THIS_MACHINE,
        contents=contents,
        has_torch=find_spec("torch") is not None,
        has_onnx=find_spec("onnxruntime") is not None,
    )
    return Survey(name, data, [holding], read_table, is_local=True, is_built_in=path is None)
