"""The template for learning methods that average on one server and also give each node a personalised model.

Each such method copies PERSONALISED_STAR, and fills in its name and its own parts. See docs/methods/personalised.md.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.compression import descriptor as compression
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.compression import check_compression
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star.requirements import requirements
from fog_learning.protocols.star.traffic import traffic
from fog_learning.protocols.star.trainer import Trainer


def check(job: JobFile, plan: StarSettings) -> None:
    """Raise ConfigError if the job, whose `method` section is `plan`, cannot run with personalised models."""
    if job.evaluation.where == "central":
        raise ConfigError(
            f"evaluation.where: with method {job.method['name']} each node has a personalised model, "
            "which only it can evaluate; set `evaluation: {where: federated}`, or none"
        )
    check_compression(job)
    star.check(job, plan)


PERSONALISED_STAR: Final = Method(
    name="",
    title="",
    source="",
    plan=StarSettings,
    roles=(replace(star.SERVER, talks_to=("trainer",)), Role("trainer", Trainer, bound="slot", talks_to=("server",))),
    messages=(*star.MESSAGES, *star.COMPRESSION_MESSAGES),
    ops=(*star.OPS, *compression.OPS),
    root="server",
    build=star.build,
    sections=star.SECTIONS,
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=star.idle,
    demands=requirements,
    traffic=traffic,
    summed="train",  # the computation whose outputs the server needs only as a weighted mean
)
