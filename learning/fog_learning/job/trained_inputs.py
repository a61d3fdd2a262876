"""Makes a job read photos as its model knows them, whatever the default is for new jobs."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.data.inputs import Inputs
from fog_learning.job.images import ImageSection
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile


def with_fit_of(job: JobFile, inputs: Inputs | None) -> JobFile:
    """Return the job with the `data.image.fit` of `inputs`, which it has begun with or inherits from its parent."""
    if inputs is None or not inputs.image or is_pretrained(job.model):  # a pretrained base has its fit pinned
        return job
    image = replace(job.data.image or ImageSection(), fit=inputs.image.fit)
    return replace(job, data=replace(job.data, image=image))
