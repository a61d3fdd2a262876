"""Validates a job whose model is fixed by sums (`ridge` or `kmeans`), and fills in the keys that follow from it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.features.basics import refuse_in_other_sections
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.job.model_traits import KMEANS, RIDGE, models_where, traits_of
from fog_learning.job.privacy import SecureAggregation
from fog_learning.job.sections import JobFile, Train
from fog_learning.job.sums import UNKNOWN_KEY, UNSEEN_MACHINES_KEY, is_from_sums

_MODELS: Final = models_where(lambda traits: traits.is_from_sums)
_NO_STEPS: Final = "a model from sums takes no training steps; remove the key"
_WHOLE_SUMS: Final = "a model from sums needs the plain sum over all nodes in each round"
_ONE_MODEL: Final = "a model from sums is one model for all nodes, fitted afresh; remove the key"
_STAY_ON_NODE: Final = "a model from sums is the same wherever the examples are; remove the key"


def check_other_models(job: JobFile) -> None:
    if not job.fits_from_sums:
        refuse_in_other_sections(job, is_from_sums, _MODELS)


def _with_implied_keys(job: JobFile) -> JobFile:
    """Return the job with the rounds, the loss and the features that its model implies."""
    name = job.model["name"]
    traits = traits_of(name)
    rounds = traits.sums_rounds
    if job.train.rounds not in (rounds, Train().rounds):
        raise ConfigError(f"train.rounds: {name} chooses its own number of rounds, {rounds}; remove the key")
    model, loss = job.model, job.loss
    is_forecast = bool(job.data.windows and job.data.windows.forecast)
    if is_forecast and model.get("features", "auto") == "auto":
        model = model | {"features": "values"}
    if loss == "cross_entropy" and traits.finds_anomalies:
        loss = "reconstruction"
    elif loss == "cross_entropy" and is_forecast:
        loss = "mse"
    evaluation = job.evaluation
    if evaluation.where != "none":  # the earlier rounds have no usable model
        evaluation = replace(evaluation, every=rounds)
    train = replace(job.train, rounds=rounds, dtype="float64")
    return replace(job, model=model, loss=loss, train=train, evaluation=evaluation)


def _has_other_evaluation_rounds(job: JobFile) -> bool:
    return job.evaluation.every not in (1, traits_of(job.model["name"]).sums_rounds)


def _has_own_bound(job: JobFile) -> bool:
    return job.privacy.secure is not None and job.privacy.secure.bound != SecureAggregation().bound


def _key_without_source(key: str) -> Conflict:
    return Conflict(
        f"model.{key}",
        "only a pretrained model in model.source has this setting; remove the key",
        lambda job: key in job.model and not job.model.get("source"),
    )


FEATURE: Final = Feature(
    f"model.name: {_MODELS}",
    "Models from sums",
    when=lambda job: job.fits_from_sums,
    error_template=f"{ERROR_AT_CONFLICTING_KEY}; see `fogctl docs sums`",
    rules=(
        Conflict(
            "method.name",
            "$method does not add up what the nodes send; use fedavg or fog",
            lambda job: job.method.get("name") not in ("fedavg", "fog"),
        ),
        Conflict(
            "privacy.dp",
            "the features of an example have no bound, so no amount of noise on the sums gives a guarantee; "
            "use secure aggregation, or a model that trains in steps, such as mlp",
        ),
        Conflict(
            "loss",
            f"{RIDGE} learns classes or numbers, and {KMEANS} finds anomalies; remove the key, or take the other model",
            lambda job: job.loss == ("mse" if traits_of(job.model["name"]).finds_anomalies else "reconstruction"),
        ),
        *(
            conflict_unless_default(f"train.{key}", _NO_STEPS)
            for key in Train.__struct_fields__
            if key not in ("rounds", "dtype")
        ),
        *(
            Conflict(f"method.{key}", _NO_STEPS)
            for key in ("local_steps", "prox_mu", "server_optimizer", "period", "deep")
        ),
        Conflict("strategy", "the model decides what the server does with the sums; remove the section"),
        Conflict("rounds", f"{_WHOLE_SUMS}; remove the section"),
        Conflict("participation", f"{_WHOLE_SUMS}; remove the section"),
        Conflict("method.clusters", f"{_WHOLE_SUMS}; remove the key"),
        Conflict("method.mode: d2d", f"{_WHOLE_SUMS}, which consensus only approaches; remove the key"),
        Conflict("stragglers.late: accept", f"{_WHOLE_SUMS}; remove the key"),
        Conflict(
            "aggregation", f"{_WHOLE_SUMS}, and not $rule; remove the key", lambda job: job.averaging.rule != "mean"
        ),
        Conflict(
            "privacy.secure_aggregation.bound",
            "it limits changes of the weights, and the nodes send sums, which are never cut; remove the key",
            _has_own_bound,
        ),
        Conflict("compression", "rounded sums would give another model; remove the section"),
        Conflict("contributions", "it values changes of the weights, and the nodes send sums; remove the key"),
        *(Conflict(key, _ONE_MODEL) for key in ("method.layers", "adaptation", "models", "model.weights")),
        Conflict("model.exits", "a model from sums has only one block; remove the key"),
        *(Conflict(key, _STAY_ON_NODE) for key in ("data.shared", "data.arrive", "method.movement")),
        Conflict("data.views", "a model from sums sees whole examples; remove the section"),
        conflict_unless_default(
            "data.scale", "all nodes must add up the same standardised values, so the job measures them; remove the key"
        ),
        Conflict("data.image.augment", "a model from sums sees each photo once; remove the key"),
        *(
            Conflict(f"evaluation.{key}", "only the last round has a model; remove the key")
            for key in ("keep_best", "keep_every")
        ),
        Conflict("evaluation.every", "only the last round has a model; remove the key", _has_other_evaluation_rounds),
        Conflict("nodes.device: cuda", "the nodes' providers of ONNX Runtime choose the device; remove the key"),
        Conflict(
            "model.features",
            "the pretrained model in model.source computes the features; remove one of the two",
            lambda job: job.model.get("source") and job.model.get("features", "auto") != "auto",
        ),
        Conflict(
            f"model.{UNSEEN_MACHINES_KEY}",
            "it needs a classifier, without secure aggregation or retraining; remove the key",
            lambda job: (
                job.model.get(UNSEEN_MACHINES_KEY)
                and (
                    job.loss != "cross_entropy"
                    or job.privacy.secure
                    or job.retrain
                    or (job.data.windows and job.data.windows.forecast)
                )
            ),
        ),
        Conflict(
            f"model.{UNKNOWN_KEY}",
            f"it needs a classifier, without model.{UNSEEN_MACHINES_KEY}; remove the key",
            lambda job: (
                job.model.get(UNKNOWN_KEY) and (job.loss != "cross_entropy" or job.model.get(UNSEEN_MACHINES_KEY))
            ),
        ),
        *map(_key_without_source, ("precision", "max_tokens", UNKNOWN_KEY)),
        _with_implied_keys,
    ),
)
