"""The description of a job's model, which its result carries. Pure."""

from __future__ import annotations

from fog_common.wire.api.jobs import ModelCard, SourceInputs
from fog_coordinator.state.book import Entry
from fog_learning.data.scaling import scale_of
from fog_learning.job.views import WHOLE


def card(entry: Entry) -> ModelCard:
    """Of a job that has begun."""
    job, file = entry.job, entry.file
    sources = _sources(entry) if entry.method.branches else {}
    return ModelCard(
        job=job.id,
        model=file.model,
        outputs=job.classes.outputs if job.classes is not None else None,
        inputs=job.inputs if job.inputs is None or sources else file.data.view(file.data.plain).inputs(job.inputs),
        sources=sources,
        scale=file.data.scale if isinstance(file.data.scale, str) else "given",
        scales={node: scale_of(moments) for node, moments in sorted(job.own_moments.items())},
        label=file.data.label,
        loss=file.loss,
        versions=job.versions,
    )


def _sources(entry: Entry) -> dict[str, SourceInputs]:
    """By the names of the job's views, or by their slots."""
    nodes = entry.job.roster
    views = entry.file.data.seen or {f"source-{slot}": WHOLE for slot in range(len(nodes))}
    return {
        name: SourceInputs(channels=tuple(view.channels), node=node, data=view.data or "", model=view.model)
        for (name, view), node in zip(views.items(), nodes, strict=True)
    }
