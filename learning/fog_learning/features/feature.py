"""The types in which a feature states its validation rules, and the loop that applies them to a job.

A feature is something optional that a job file can ask for, such as compression or differential privacy. Its rules are
conflicts with other settings, and free-form checks. `table.py` lists all features, and the reference documentation is
generated from them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from fog_common.errors import ConfigError, raise_first
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile

Check = Callable[[JobFile], JobFile | None]
"""A function that validates a job, and raises a ConfigError that begins with the key at fault.

It may return the job with keys filled in, which later checks then get.
"""

DEFAULT_JOB: Final = JobFile(name="default", method={})
ERROR_AT_CONFLICTING_KEY: Final = "{key}: {reason}"
"""An error template that blames the key with which the feature conflicts."""
ERROR_AT_FEATURE_KEY: Final = "{feature}: {reason}"
"""An error template that blames the feature's key."""


def _value_at(job: JobFile, key: str) -> Any:
    value: Any = job
    for name in key.split("."):
        if isinstance(value, dict):
            value = value.get(name)
        elif value:  # a section that is left out stays None or UNSET
            value = getattr(value, name)
    return value


def has_setting(job: JobFile, setting: str) -> bool:
    """Return whether the job has a setting: `KEY: WORD`, or `KEY` with any value that is not empty, false or 0. Keys
    are dotted paths.
    """
    key, _, expected_value = setting.partition(": ")
    value = _value_at(job, key)
    return bool(value == expected_value) if expected_value else bool(value)


class Conflict(Struct, frozen=True):
    """A setting that cannot be combined with a feature. The generated reference lists it with its reason."""

    setting: str
    """The setting in the form that `has_setting` reads, such as `rounds` or `stragglers.late: accept`."""
    reason: str
    """The reason and, after a semicolon, the remedy. `$method` and `$rule` stand for the job's method and its rule of
    aggregation.
    """
    when: Callable[[JobFile], object] | None = None
    """Whether the job has the conflict, if `has_setting` cannot tell."""
    find_violations: Callable[[JobFile], Mapping[str, str]] | None = None
    """Replaces `when` if the error must quote more of the job. It returns the reason for each key at fault."""
    error_template: str | None = None
    """Overrides the feature's error template."""

    def violations(self, job: JobFile) -> Mapping[str, str]:
        """Return the reason for each key at fault, or nothing if the job does not have this conflict."""
        if self.find_violations:
            return self.find_violations(job)
        has_conflict = self.when(job) if self.when else has_setting(job, self.setting)
        if not has_conflict:
            return {}
        reason = self.reason.replace("$method", str(job.method.get("name"))).replace("$rule", job.averaging.rule)
        key, _, _ = self.setting.partition(": ")
        return {key: reason}


def conflict_unless_default(key: str, reason: str) -> Conflict:
    """Return the conflict with every value of a key but its default."""
    return Conflict(key, reason, lambda job: _value_at(job, key) != _value_at(DEFAULT_JOB, key))


class Feature(Struct, frozen=True):
    """Something that a job can ask for, with the rules that the job must then obey."""

    key: str
    """The setting by which a job asks for it, as `has_setting` reads it."""
    title: str
    """Its heading in the generated reference, which several features may share."""
    rules: tuple[Conflict | Check, ...] = ()
    """What must hold for a job that asks for it, in the order of checking."""
    when: Callable[[JobFile], object] | None = None
    """Whether a job asks for it, if `has_setting` cannot tell."""
    name: str | None = None
    """The name by which a learning method can declare, in `Method.refuses`, that it does not support the feature."""
    error_template: str = "{key}: this does not go with {feature}, because {reason}"
    """The format of the error for a conflict."""
    error_group: str | None = None
    """Within a validation step, the conflicts of all features in one group are reported together. Without a group, the
    first conflict ends the step.
    """
    resolve_paths: Callable[[JobFile, Path], JobFile] = lambda job, folder: job
    """Given the job and the folder of its file, returns the job with the feature's paths made absolute. This and the
    next two functions are also called for jobs without the feature.
    """
    ineffective_keys: Callable[[JobFile], Iterable[IneffectiveKeys]] = lambda job: ()
    """Returns the feature's keys that have no effect in a validated job."""
    warnings: Callable[[JobFile], Mapping[str, str]] = lambda job: {}
    """Returns a warning, by key, for each setting of a validated job that is likely to harm the model."""

    @property
    def conflicts(self) -> list[Conflict]:
        return [rule for rule in self.rules if isinstance(rule, Conflict)]

    def is_requested(self, job: JobFile) -> bool:
        return bool(self.when(job)) if self.when else has_setting(job, self.key)

    def errors(self, job: JobFile, conflicts: Iterable[Conflict]) -> list[ConfigError]:
        """Return an error for each of these conflicts that the job has."""
        return [
            ConfigError(
                (conflict.error_template or self.error_template).format(key=key, feature=self.key, reason=reason)
            )
            for conflict in conflicts
            for key, reason in conflict.violations(job).items()
        ]


ValidationStep = tuple[Feature | Check, ...]
"""Features and checks that are applied in order until one fails. A plain Check applies to every job."""


def run_validation_step(job: JobFile, step: ValidationStep) -> JobFile:
    """Apply the features and checks of one step, and return the job with the keys that they fill in.

    Raises:
        ConfigError: The first rule that the job breaks. Its `others` are the further conflicts in the same error group.
    """
    for entry in step:
        if not isinstance(entry, Feature):
            job = entry(job) or job
            continue
        if not entry.is_requested(job):
            continue
        for rule in entry.rules:
            if not isinstance(rule, Conflict):
                job = rule(job) or job
            elif errors := entry.errors(job, [rule]):
                raise_first(_errors_of_group(job, step, entry.error_group) if entry.error_group else errors[:1])
    return job


def _errors_of_group(job: JobFile, step: ValidationStep, error_group: str) -> list[ConfigError]:
    return [
        error
        for feature in step
        if isinstance(feature, Feature) and feature.error_group == error_group and feature.is_requested(job)
        for error in feature.errors(job, feature.conflicts)
    ]
