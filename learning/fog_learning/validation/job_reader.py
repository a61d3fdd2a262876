"""Reads a job's YAML file into a JobFile, and checks that its learning method and model exist and fit each other.

    load_job("examples/digits.yaml")            # ConfigError: file, line, key, found value, allowed values
    job_from(request.spec, "job digits-7")      # the same for a job from a message

Facts that only a node knows (its data, its free memory) are checked on that node, before the first training step. This
module does not import torch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import UNSET, Struct

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.ids import is_id
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of, plan_of
from fog_learning.data.known import BUILT_IN_NAMES, known_shape
from fog_learning.features.feature import run_validation_step
from fog_learning.features.table import FEATURES, METHOD_STEP, VALIDATION_STEPS
from fog_learning.features.train_options import with_train_defaults
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.all_problems import collect_all_problems
from fog_learning.validation.startable import check_startable


def load_job(path: str | Path, fit: bool = False) -> JobFile:
    """Read and validate a job file.

    Args:
        fit: Also refuse a job that could never start, given what is known of its data set and the limits of nodes.

    Raises:
        ConfigError: The job is invalid. The error has a line for each problem.
    """
    return job_from_document(config.read(path), fit)


def job_from_document(document: config.Document, require_startable: bool = False) -> JobFile:
    """Validate a file that has already been read, as `load_job` does. `require_startable` is its `fit`."""
    data = document.root.get("data")
    if "name" not in document.root and isinstance(data, dict) and is_id(name := str(data.get("name", ""))):
        document = document.with_override("data.name", "name", name)
    try:
        return _validate_file(document, require_startable=require_startable)
    except ConfigError as error:
        raise collect_all_problems(
            document, error, partial(_validate_file, require_startable=require_startable)
        ) from None


def _validate_file(
    document: config.Document, reported_errors: Collection[str] = (), *, require_startable: bool
) -> JobFile:
    """Validate the file, and raise the first error whose text is not in `reported_errors`.

    After a failure, `collect_all_problems` calls this repeatedly with the errors it has so far, to find the next one.
    """
    job = _validate_document(document, reported_errors)
    locate_errors = partial(_locate_errors, document, reported_errors)
    folder = Path(document.source).parent if Path(document.source).is_file() else Path()
    with locate_errors():
        for feature in FEATURES:
            job = feature.resolve_paths(job, folder)
    with locate_errors():
        if job.learner is UNSET and not nodes_can_complete(job) and (reason := missing_shape_reason(job)):
            raise ConfigError(f"model: {reason}")
        if require_startable:
            check_startable(job)
    return job


def nodes_can_complete(job: JobFile) -> bool:
    """Whether the job trains its model on one data set of the nodes, so that a client can ask them what it holds."""
    # A job with a `learner` brings the user's own training code, which builds the model itself.
    if job.learner is not UNSET or "registry" in job.model or job.data.views or not method_of(job).reads_data:
        return False
    return job.data.name not in BUILT_IN_NAMES and not job.learns_machines


def missing_shape_keys(job: JobFile) -> list[str]:
    """Return the keys that a node without the data set would need in order to build the model."""
    if known_shape(job.data.name) is not None or "registry" in job.model or job.learns_machines:
        return []
    keys = []
    if "input_shape" not in job.model and not is_pretrained(job.model):
        keys.append("model.input_shape")
    if "classes" not in job.model and not (job.regression or job.finds_anomalies):
        keys.append("model.classes")
    return keys


def missing_shape_reason(job: JobFile) -> str | None:
    """Return a message if each node has its own files (`data.local`) and the job does not give the model's shape."""
    if not (job.data.local and (keys := missing_shape_keys(job))):
        return None
    return f"each node has its own {job.data.name}, so the job must give the model's shape; set {' and '.join(keys)}"


def stated_spec(document: config.Document, job: JobFile) -> dict[str, Any]:
    """Return the job as `job_spec` does, but without the keys that its file leaves to the nodes.

    These are `data.local` and `evaluation.where`. A file with `data.partition` has said that the data set is shared.
    """
    spec = job_spec(job)
    if not nodes_can_complete(job):
        return spec
    if not {"local", "partition"} & set(document.root.get("data") or ()):
        del spec["data"]["local"]
    if "where" not in (document.root.get("evaluation") or ()):
        del spec["evaluation"]["where"]
    return spec


def job_from(spec: Mapping[str, Any], source: str = "") -> JobFile:
    """Validate a job given as built-in types, as in a message or a store. Errors name `source` and the key."""
    return _validate_document(config.Document(dict(spec), source))


def resolve_method(job: JobFile) -> tuple[Method, Struct]:
    """Return the job's method and its parsed `method` section. Raise ConfigError if the job does not fit the method."""
    # A method's "plan" is that parsed section.
    return plan_of(run_validation_step(job, METHOD_STEP))


def rounds_of(job: JobFile) -> int:
    """Return the job's number of rounds, which is 0 if it serves a model. It raises the errors of `resolve_method`."""
    method, method_settings = resolve_method(job)
    return 0 if method.serves else method.rounds(job, method_settings)


def _validate_document(document: config.Document, reported_errors: Collection[str] = ()) -> JobFile:
    """Run all validation steps. After an error in `reported_errors`, go on with the next step.

    If any error is skipped in this way, the returned job is not valid.
    """
    try:
        job = document.to(JobFile)
    except ConfigError as error:
        raise document.add_location(error) from None
    job = with_train_defaults(job, document.root.get("train") or ())
    for validation_step in VALIDATION_STEPS:
        with _locate_errors(document, reported_errors):
            job = run_validation_step(job, validation_step)
    return job


@contextmanager
def _locate_errors(document: config.Document, reported_errors: Collection[str]) -> Iterator[None]:
    """Add the file and line to a ConfigError that is raised inside the `with` block.

    The error is suppressed if it and its `others` (further problems from the same check) have all been reported.
    """
    try:
        yield
    except ConfigError as error:
        located_error = document.add_location(error)
        if any(str(candidate) not in reported_errors for candidate in (located_error, *located_error.others)):
            raise located_error from None
