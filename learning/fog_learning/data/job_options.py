"""Translates the settings of a job into the options with which its data set is read."""

from __future__ import annotations

from msgspec import UNSET

from fog_learning.data.base import LoadOptions
from fog_learning.job.images import ImageSection
from fog_learning.job.sections import Data, JobFile
from fog_learning.job.table_format import TableFormat


def load_options(job: JobFile, data: Data) -> LoadOptions:
    """Return the options for the job's section `data`, or for the one that a view has in its place."""
    # With `rate: live`, rows are added to the files while the job runs, so the files cannot be read lazily.
    is_live = data.arrive is not None and data.arrive.rate == "live"
    return LoadOptions(
        data.label,
        tuple(data.features),
        tuple(data.ignore),
        job.regression,
        data.id,
        data.columns == "as_written",  # every column but the label is a feature, in the file's order
        labelled=not job.finds_anomalies,
        keeps_test_faults=job.learns_machines,
        label_maps="import" in job.model or "module" in job.model,
        boxes=job.finds_objects,
        format=data.format or TableFormat(),
        windows=data.windows.windowing if data.windows else None,
        missing="refuse" if data.missing in (UNSET, "refuse") else "drop" if data.missing == "drop" else "keep",
        kinds=tuple((data.kinds or {}).items()),
        # The job's image settings apply only to its main data set, not to another one that a view names.
        image=(data.name == job.data.name and data.image) or ImageSection(),
        input_shape=() if data.views else tuple(job.model.get("input_shape") or ()),
        read_mode="whole" if is_live else "lazy",
        hold_out_test=not job.uses_all_local_rows,
        private=bool(job.privacy.dp),
        splits_by_id=bool(job.data.views or job.privacy.dp),
    )
