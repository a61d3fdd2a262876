"""The table of features, in the order in which a job is checked. A new feature is one more row of STEPS. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features import (
    aggregation,
    anomalies,
    asynchrony,
    auto_steps,
    basics,
    checkpoints,
    compression,
    contributions,
    differential_privacy,
    early_exit,
    images,
    learner,
    metrics,
    participation,
    personalisation,
    pretrained,
    privacy,
    public_data,
    retraining,
    secure_aggregation,
    strategy,
    topology,
    train_options,
    views,
    windows,
)
from fog_learning.features.feature import Feature, Step
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import check_groups


def _check_refused(job: JobFile) -> None:
    """Refuse a feature for which the job's method gives a reason in `Method.refuses`."""
    if not basics.has_known_method(job):
        return
    method = method_of(job)
    for name, reason in method.refuses.items():
        feature = BY_NAME[name]
        if feature.is_asked(job) and feature is not anomalies.FEATURE:  # its own rule names the methods that have it
            raise ConfigError(
                f"{feature.key}: method {method.name} {reason}; do without it, or choose a method that has it (see `fogctl docs features`)"
            )


METHOD_STEP: Final[Step] = (
    basics.check_plan,
    basics.check_model_source,
    anomalies.check_unused,
    anomalies.FEATURE,
    basics.check_unread_sections,
    early_exit.FEATURE,
    personalisation.OWN_MODELS,
    train_options.FEATURE,
    topology.check_auto,
    auto_steps.FEATURE,
    contributions.FEATURE,
    basics.check_by_method,
    participation.GRANTS,
)
"""Whether the job fits its method. A node repeats this step before it builds a task."""

SECTIONS_STEP: Final[Step] = (
    basics.check_sections,
    public_data.FEATURE,
    topology.check_given,
    personalisation.ADAPTATION,
    aggregation.check_parameters,
    aggregation.ROBUST_RULE,
    participation.FEATURE,
    basics.check_unread_keys,
    basics.check_limits,
)
"""Whether the job's sections fit each other, whatever its method and model are."""

STEPS: Final[tuple[Step, ...]] = (
    (views.with_slots, windows.FEATURE, images.AUGMENTATION, images.with_input_shape),
    (_check_refused,),
    (retraining.FEATURE, retraining.WITHOUT_OLD_ROWS),
    (secure_aggregation.FEATURE, differential_privacy.FEATURE, differential_privacy.PER_ROW, differential_privacy.PER_NODE),
    (privacy.check_secret_seeds, learner.FEATURE),
    (strategy.FEATURE,),
    SECTIONS_STEP,
    (basics.check_named_model,),
    (pretrained.check_other_models, pretrained.FEATURE),
    METHOD_STEP,
    (metrics.FEATURE, metrics.check_learner_metrics),
    (basics.check_plan, checkpoints.FEATURE, basics.with_shape, basics.with_count, check_groups, views.FEATURE),
)
"""A job is refused with its first error. To list all problems, `validate` goes on with the next step, so no step may rely on an earlier one."""

CHECKED_BY_METHODS: Final = (
    *(compression.AUTO, compression.FEATURE, compression.SIGN),
    *(asynchrony.FEATURE, asynchrony.OF_NODES),
    *(strategy.WITH_COMPRESSION, strategy.SERVER_OPTIMIZER),
    *(basics.CUSTOM_MODULE, basics.REGRESSION, basics.FEDERATED_EVALUATION),
)
"""Their rules depend on the protocol, so a method that has one of them applies these in its `Method.check`."""

FEATURES: Final = (*(row for step in STEPS for row in step if isinstance(row, Feature)), *CHECKED_BY_METHODS)
BY_NAME: Final = {feature.name: feature for feature in FEATURES if feature.name}
