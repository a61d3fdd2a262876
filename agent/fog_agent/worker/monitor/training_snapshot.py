"""Writes the snapshot of the labelled rows on which a retraining job trains.

Thanks to the snapshot, a restarted worker trains on the same rows, whatever has been labelled since.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

import numpy as np

from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.databases import StoreError
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.training.captured import write_captured


def training_snapshot_path(setup: WorkerSetup, model: str, skipped_labels: Collection[str] = ()) -> Path:
    """Return the path of the job's snapshot, and write it on the first call.

    The snapshot is empty unless the node's policy allows capture for this model. Raise StoreError if the rows cannot be
    read or written.
    """
    store = CaptureStore(Path(setup.state_dir), model)
    file = store.training_snapshot_path(setup.job)
    allowed = setup.capture.allows(model)
    if allowed and file.exists():
        return file
    signature = store.signature() if allowed else None  # the model's inputs and class names
    rows = [row for row in reversed(store.rows("training")) if row.label in signature.classes] if signature else []
    inputs_by_key = store.inputs(row.key for row in rows) if rows else {}
    if signature and signature.text:  # leave out rows that a client sent as token ids instead of text
        inputs_by_key = {key: inputs for key, inputs in inputs_by_key.items() if inputs[0].datatype == "BYTES"}
    rows = [row for row in rows if row.key in inputs_by_key and row.label not in skipped_labels]
    specs = signature.inputs if signature and rows else ()
    inputs = [
        np.concatenate([tensor_array(inputs_by_key[row.key][index]) for row in rows]) for index in range(len(specs))
    ]
    class_indices = [signature.classes.index(row.label) for row in rows] if signature else []
    temporary = file.with_name(f"{file.name}.new")
    try:
        temporary.touch(0o600)
        with temporary.open("wb") as stream:
            write_captured(stream, inputs, [DTYPES[spec.datatype] for spec in specs], class_indices)
            stream.flush()
            os.fsync(stream.fileno())
        temporary.replace(file)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        raise StoreError(
            f"the labelled rows of {model} cannot be copied for the job: {error.strerror}; make room on the disk"
        ) from None
    return file
