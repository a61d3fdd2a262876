"""Exports the frozen front of a job that fine-tunes a pretrained model, as a file like that of a frozen base.

This runs on the machine that submits the job, and imports torch and transformers.
"""

from __future__ import annotations

import torch
from msgspec.structs import replace

from fog_learning.job.pretrained import FRONT_OUTPUT, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models.pretrained.base_file import GraphDescription, find_base, read_description
from fog_learning.models.pretrained.frozen_graph import pack_frozen_base
from fog_learning.models.pretrained.network import translate_transformers_errors
from fog_learning.serving.export.base_graph import checked_graph, random_images, random_tokens, write_graph
from fog_learning.training.backends.cut_checks import check_job_cuts, cuts_of
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.models import Models


def export_frozen_front(job: JobFile) -> bytearray:
    """Return the file of the front. Raise ConfigError if the model cannot be cut there, or the front not exported."""
    section = pretrained_of(job.model)
    assert section is not None
    # The front's adapters stay zero, so it is built without any. The number of classes matters only to the trunk.
    plain_job = replace(job, model=job.model | {"train": "all"}, train=replace(job.train, dtype="float32"))
    models = Models(plain_job, Device(plain_job, "cpu"), lambda slot: (section.raw_shape, 2))
    check_job_cuts(job, models.cut_module.outline)
    front = models.module(0, cuts_of(job, models.block_names)[0]).eval().requires_grad_(False)
    description = read_description(find_base(section, {}), section.source)
    shape = section.raw_shape
    examples = (
        random_images(shape) if section.pinned.image else random_tokens(shape, description.config.get("vocab_size", 2))
    )
    with translate_transformers_errors(f"the front of {section.source}"):
        with torch.no_grad():
            expected = {FRONT_OUTPUT: front(examples).numpy()}
        graph = checked_graph(write_graph(front, examples, (FRONT_OUTPUT,)), examples, expected, "float32")
    return pack_frozen_base(replace(description, graph=GraphDescription(shape, "float32", flops=0)), graph)
