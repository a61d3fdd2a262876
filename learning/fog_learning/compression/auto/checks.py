"""Keys that do not work with `compression.up: auto`."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.job.sections import JobFile


def checked_auto(job: JobFile) -> JobFile:
    """The job with the first rung in place of `auto`, for the checks of any other codec. ConfigError names the key at fault."""
    section = job.compression
    if section is None or "auto" not in (section.up, section.down):
        return job
    if section.up != "auto":
        raise ConfigError("compression.down: auto follows the choice for the updates; set up: auto, or name a codec")
    if section.down in ("union", "sign"):
        raise ConfigError(f"compression.down: {section.down} fits only one kind of update, and up: auto chooses several; remove the key")
    if not section.feedback:
        raise ConfigError("compression.feedback: up: auto chooses codecs that need error feedback; remove the key")
    if section.down_scheme is None and job.evaluation.where == "federated":
        raise ConfigError("evaluation.where: with up: auto nodes hold different models; use central, or name a codec for compression.down")
    return replace(job, compression=replace(section, up="none", down=None if section.down == "auto" else section.down))
