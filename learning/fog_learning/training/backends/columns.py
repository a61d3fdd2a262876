"""What a job must be like to train on columns that are more than plain numbers. No torch."""

from __future__ import annotations

from msgspec import UNSET

from fog_common.sealing.vocabulary import words_of
from fog_common.wire.inputs import ExampleSet
from fog_learning.core.registry import method_of
from fog_learning.data import Dataset
from fog_learning.data.columns import UNSCALED, too_many_words
from fog_learning.job.sections import JobFile
from fog_learning.models import is_own
from fog_learning.models.exits import exit_keys
from fog_learning.models.groups import model_sections


def column_problems(job: JobFile, dataset: Dataset, examples: ExampleSet) -> list[str]:
    """Sentences for a person about keys of the job that cannot work with `Dataset.columns`."""
    if not dataset.columns:
        return []
    method, models = method_of(job), model_sections(job).values()
    wide = next((column for column in dataset.columns if column.kind in UNSCALED), None)
    unfit = {
        f"method {method.name}": method.branches,
        "data.views": bool(job.data.views),
        "data.public": job.data.public is not UNSET,
        "model.exits": bool(exit_keys(job.model).exits),
        "data.scale: per_node": wide is not None and job.data.scale == "per_node",
        "model.weights": wide is not None and any(model.get("weights") for model in models),
        "a module of your own": wide is not None and any(map(is_own, models)),
    }
    if key := next((key for key, wrong in unfit.items() if wrong), ""):
        other = wide or next((column for column in dataset.columns if column.kind != "number"), None)
        if other is None:
            return [f"{key} does not work with data.missing: {job.data.missing}; set data.missing: drop; see `fogctl docs columns`"]
        remedy = "leave it out with data.ignore, or write it as numbers; see `fogctl docs columns`"
        return [f"{key} does not work with column {other.name} of data set {dataset.name}, which holds {other.kind}s; {remedy}"]
    return [f"data set {dataset.name}: {why}"] if (why := too_many_words(dataset.features, words_of(examples))) else []
