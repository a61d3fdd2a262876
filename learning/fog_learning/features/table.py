"""Lists all features and checks, in the order in which a job file is validated.

A step is a group of features and check functions that run until one fails. A function named `with_…` returns the job
with derived values filled in. A new feature is added to VALIDATION_STEPS.
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features import (
    aggregation,
    anomalies,
    asynchrony,
    auto_steps,
    baseline,
    basics,
    batch_shares,
    checkpoints,
    compression,
    contributions,
    detector,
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
    sums,
    topology,
    train_options,
    views,
    windows,
)
from fog_learning.features.feature import Feature, ValidationStep
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import check_groups


def _check_refused_features(job: JobFile) -> None:
    """Refuse a feature for which the job's method gives a reason in `Method.refuses`."""
    if not basics.has_known_method(job):
        return
    method = method_of(job)
    for name, reason in method.refuses.items():
        feature = FEATURES_BY_NAME[name]
        # Anomaly detection has its own rule, whose error names the methods that support it.
        if feature.is_requested(job) and feature is not anomalies.FEATURE:
            raise ConfigError(
                f"{feature.key}: method {method.name} {reason}; "
                "do without it, or choose a method that has it (see `fogctl docs features`)"
            )


METHOD_STEP: Final[ValidationStep] = (
    basics.check_plan,  # parses the section `method` into the method's settings
    basics.check_model_source,
    anomalies.check_anomaly_keys_unused,
    anomalies.FEATURE,
    basics.check_unread_sections,
    early_exit.FEATURE,
    personalisation.PERSONALISED_MODELS,
    train_options.FEATURE,
    topology.check_auto_topology,
    auto_steps.FEATURE,
    batch_shares.FEATURE,
    contributions.FEATURE,
    basics.run_method_check,
    participation.LINK_GRANTS,  # the radio network decides which nodes may send in a round
)
"""Checks that the job fits its method. A node repeats this step before it starts its part of the job."""

SECTIONS_STEP: Final[ValidationStep] = (
    basics.check_sections,
    public_data.FEATURE,
    topology.check_explicit_topology,
    personalisation.ADAPTATION,
    aggregation.check_parameters,
    aggregation.ROBUST_RULE,
    participation.FEATURE,
    basics.check_unread_keys,
    basics.check_limits,
)
"""Checks that the job's sections fit each other, whatever its method and model are."""

VALIDATION_STEPS: Final[tuple[ValidationStep, ...]] = (
    (
        sums.check_other_models,
        sums.FEATURE,
        baseline.CONDITIONS,
        baseline.FEATURE,
        detector.check_other_models,
        detector.FEATURE,
    ),  # these fill in the loss
    # Views give nodes different inputs for the same examples, and windows cut a time series into examples.
    (views.with_slot_per_view, windows.FEATURE, images.AUGMENTATION, images.with_input_shape),
    (_check_refused_features,),
    (retraining.FEATURE, retraining.WITHOUT_OLD_ROWS),
    (
        secure_aggregation.FEATURE,
        differential_privacy.FEATURE,
        differential_privacy.PER_ROW,
        differential_privacy.PER_NODE,
    ),
    (privacy.check_secret_seeds, learner.FEATURE),
    (strategy.FEATURE,),
    SECTIONS_STEP,
    (basics.check_named_model,),
    (pretrained.check_other_models, pretrained.FEATURE),
    METHOD_STEP,
    (metrics.FEATURE, metrics.check_learner_metrics),
    (
        basics.check_plan,  # again, since this step needs valid settings too
        checkpoints.FEATURE,
        basics.with_model_shape,
        basics.with_node_count,
        check_groups,
        views.FEATURE,
    ),
)
"""A job is refused with its first error. To list all problems, `validate` goes on with the next step, so no step may
rely on an earlier one.
"""

CHECKED_BY_METHODS: Final = (
    *(compression.AUTO_CODEC, compression.FEATURE, compression.SIGN_CODEC),
    *(asynchrony.FEATURE, asynchrony.WITHOUT_CLUSTERS),
    *(strategy.WITH_COMPRESSION, strategy.SERVER_OPTIMIZER),
    *(basics.CUSTOM_MODULE, basics.REGRESSION, basics.FEDERATED_EVALUATION),
)
"""Features whose rules depend on how a method runs its rounds. A method that supports one applies it in its check."""

FEATURES: Final = (
    *(entry for step in VALIDATION_STEPS for entry in step if isinstance(entry, Feature)),
    *CHECKED_BY_METHODS,
)
FEATURES_BY_NAME: Final = {feature.name: feature for feature in FEATURES if feature.name}
