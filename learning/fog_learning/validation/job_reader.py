"""Reads a job's YAML file into a JobFile, and checks that its learning method and model exist and fit each other.

    load_job("examples/digits.yaml")            # ConfigError: file, line, key, found value, allowed values
    job_from(request.spec, "job digits-7")      # the same for a job from a message

Facts that only a node knows (its data, its free memory) are checked on that node, before the first training step. This
module does not import torch.

It also finds all problems of a job file, using checks that stop at the first.

The checks are run repeatedly, each time without the keys that were at fault so far. A check whose key cannot be removed
is skipped. Both can cause errors that the original file does not have, so a later problem that may be such a side
effect is not reported until the user validates again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET, Struct

from fog_common import config
from fog_common.config import Document, KeyPath, format_key_path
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
from fog_learning.validation.startable import check_startable

MAX_PROBLEMS: Final = 20
Check = Callable[[Document, Collection[str]], object]
"""A function that raises the first ConfigError of a document, skipping errors whose texts are among those given."""


def collect_all_problems(document: Document, first_error: ConfigError, check: Check) -> ConfigError:
    """Return one error with a line for each problem, in the order of the file.

    `document` is the parsed YAML file, for which `check` has raised `first_error`. That error is returned as it is if
    there is no other problem.
    """
    problems: list[_Problem] = []
    seen_messages: set[str] = set()
    reduced_document = document
    error = first_error
    while len(seen_messages) < MAX_PROBLEMS:
        # `others` are the further problems that the same check has found.
        new_errors = [candidate for candidate in (error, *error.others) if str(candidate) not in seen_messages]
        if not new_errors:
            break
        earlier_problems = list(problems)
        for problem in (_Problem(candidate, document) for candidate in new_errors):
            seen_messages.add(problem.text)
            if any(map(problem.duplicates, problems)) or any(map(problem.may_follow_from, earlier_problems)):
                continue
            problems.append(problem)
            if problem.is_removable:
                reduced_document = reduced_document.without_key(problem.key)
        try:
            check(reduced_document, seen_messages)
            break
        except ConfigError as next_error:
            error = next_error
        except Exception:  # a check crashed, because it relies on an earlier one that was skipped
            break
    if len(problems) == 1:
        return first_error
    in_file_order = sorted(problems[:MAX_PROBLEMS], key=lambda problem: document.line(problem.key) or 0)
    lines = [problem.text for problem in in_file_order]
    combined = ConfigError("\n".join(lines))
    combined.details = {"problems": lines}
    return combined


class _Problem:
    """An error, and what its text tells of the key at fault."""

    def __init__(self, error: ConfigError, document: Document) -> None:
        self.text = str(error)
        self.key = error.key
        self.reason = self.text.partition(f"{format_key_path(error.key)}: ")[2] or self.text
        if missing_key_match := re.search(r"key '([\w-]+)' is missing", self.text):
            section = () if error.key == ("key",) else error.key  # a top-level "key 'x' is missing" has this path
            self.key = (*section, missing_key_match[1])
        suggestion_match = re.search(r"unknown key, did you mean '([\w-]+)'", self.text)
        self.suggested_key: KeyPath = (*self.key[:-1], suggestion_match[1]) if suggestion_match else self.key
        self.is_unreadable = bool(missing_key_match or re.search(r"\bunknown\b|\bexpected\b.*\bgot\b", self.text))
        """The key is missing, unknown or has a wrong value, which is not so for a conflict between keys."""
        # Any top-level key counts as a section, except an unknown one that resembles no valid key ("unknown key;") and
        # does not hold a mapping.
        is_section = len(self.key) == 1 and (
            "unknown key;" not in self.text or isinstance(document.root.get(str(self.key[0])), dict)
        )
        self.is_fundamental = self.is_unreadable and (is_section or self.suggested_key[-1:] == ("name",))
        """A whole section cannot be read, or the name that decides what the section means."""
        # The sections `method` and `learner` (the user's training code) and every `name` stay, because they decide what
        # other keys mean.
        self.is_removable = self.key not in ((), ("method",), ("learner",)) and self.key[-1] != "name"
        self.is_in_file = document.without_key(self.key).root != document.root if self.key else False

    def duplicates(self, other: _Problem) -> bool:
        return bool(self.key) and self.key in (other.key, other.suggested_key)

    def may_follow_from(self, cause: _Problem) -> bool:
        """Whether this problem may come only from the earlier one, or from taking out its key."""
        if cause.is_unreadable and not self.is_unreadable and (cause.is_fundamental or not self.is_in_file):
            return True
        if cause.is_fundamental and not self.is_in_file:
            return True
        return any(self._overlaps(key) or self._mentions(key) for key in (cause.key, cause.suggested_key) if key)

    def _overlaps(self, key: KeyPath) -> bool:
        return bool(self.key) and (self.key[: len(key)] == key or key[: len(self.key)] == self.key)

    def _mentions(self, key: KeyPath) -> bool:
        """Whether the reason uses the key's last name as a key: after a dot or a quote, or before a colon or a dot."""
        name = re.escape(next(part for part in reversed(key) if isinstance(part, str)))
        return re.search(rf"[.`']{name}\b|\b{name}(:|\.\w)", self.reason) is not None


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
