"""Validates the job file's section `compression`, for methods whose server averages compressed updates.

A `Scheme` is a codec with its parameter, `amount`, which for `quantize` is the number of bits. `sign` is signSGD's
majority vote, `tcs` is time-correlated sparsification, `union` sends back just the values that sparse updates have
changed, and `auto` picks a codec for each node's link.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.costs.codec_levels import level_schemes_of
from fog_learning.features.aggregation import ROBUST_RULE
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, has_setting, run_validation_step
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import JobFile


def _schemes(job: JobFile) -> tuple[Scheme, Scheme]:
    """Return the codecs (up, down) of a job in which AUTO_CODEC has already replaced `auto`."""
    assert job.compression is not None
    up, down = job.compression.up_scheme, job.compression.down_scheme
    assert up is not None and down is not None
    return up, down


def _check_auto(job: JobFile) -> None:
    assert job.compression is not None
    section = job.compression
    if section.up != "auto":
        raise ConfigError("compression.down: auto follows the choice for the updates; set up: auto, or name a codec")
    if section.down in ("union", "sign"):
        raise ConfigError(
            f"compression.down: {section.down} fits only one kind of update, and up: "
            "auto chooses several; remove the key"
        )
    if not section.feedback:
        raise ConfigError("compression.feedback: up: auto chooses codecs that need error feedback; remove the key")
    codecs = [str(scheme) for scheme in level_schemes_of(job)]
    for change in section.schedule or ():
        if change.codec not in codecs:
            raise ConfigError(
                f"compression.schedule: this job cannot use {change.codec!r}; name one of {', '.join(codecs)}"
            )


def _with_first_codec(job: JobFile) -> JobFile:
    """Replace `auto` by its first choice, no compression, so that the rules for named codecs can check the job."""
    assert job.compression is not None
    down = None if job.compression.down == "auto" else job.compression.down
    return replace(job, stated_compression=replace(job.compression, up="none", down=down, sparse=UNSET, schedule=UNSET))


AUTO_CODEC: Final = Feature(
    "compression.up: auto",
    "Automatic codec",
    when=lambda job: job.compression and "auto" in (job.compression.up, job.compression.down),
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        _check_auto,
        _with_first_codec,
    ),
)


def _incomparable_update_errors(job: JobFile) -> dict[str, str]:
    """Return an error, by key, if the aggregation rule compares single values and the codec drops some of them."""
    up, _ = _schemes(job)
    rule = job.averaging.rule
    # A dense codec keeps every value. The rule "each" passes the single updates on to a custom strategy.
    if up.is_dense or rule in ("mean", "each", "clipped"):
        return {}
    return {
        "compression.up": (
            f"{rule} compares updates value by value, which {up.codec} does not preserve; use none, float16 or quantize"
        )
    }


def _check_rounding(job: JobFile) -> None:
    up, down = _schemes(job)
    if up.stochastic and up.amount < 4 and has_setting(job, "compression.feedback"):
        raise ConfigError(
            "compression.up: stochastic rounding below 4 bits makes the residual grow; set rounding: "
            "nearest, or feedback: false"
        )
    if down.stochastic and down.amount < 4:
        raise ConfigError(
            "compression.down: stochastic rounding below 4 bits makes the model's error grow; "
            "set down: {quantize: BITS}"
        )


def _check_directions(job: JobFile) -> None:
    assert job.compression is not None
    up, down = _schemes(job)
    refuse_ineffective_keys(job.compression, "compression", ("sparse", "schedule"), "only up: auto reads it")
    if up.codec == "tcs" and down.codec == "none":
        raise ConfigError("compression.down: tcs takes its positions from the last compressed change; set down: union")
    if down.codec == "union" and (up.codec not in ("topk", "ternary", "tcs")):
        raise ConfigError(
            "compression.down: union needs sparse updates (topk, ternary, tcs), "
            f"these are {up.codec}; name another codec"
        )
    if up.codec != "sign":
        refuse_ineffective_keys(
            job.compression, "compression", ("step",), f"only up: sign reads it, this is {up.codec}"
        )
        if down.codec == "sign":
            raise ConfigError(
                "compression.down: sign is the result of a vote and needs up: sign; "
                "for one bit per value, use {quantize: 1}"
            )
    elif down.codec != "sign":
        raise ConfigError(
            f"compression.down: the result of a vote has one bit per value, this is {down.codec}; remove the key"
        )


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    if has_setting(job, "compression.up: sign"):
        yield IneffectiveKeys("compression", ("feedback",), "up: sign has no error feedback")
    else:
        # `step` is how far each weight moves in a round of signSGD.
        yield IneffectiveKeys("compression", ("step",), "only up: sign reads it")


FEATURE: Final = Feature(
    "compression",
    "Compression",
    name="compression",
    error_template=ERROR_AT_CONFLICTING_KEY,
    ineffective_keys=_ineffective_keys,
    rules=(
        Conflict(
            "aggregation",
            "rules that compare updates value by value need none, float16, quantize or auto for `up`",
            find_violations=_incomparable_update_errors,
        ),
        _check_rounding,
        Conflict(
            "stragglers.late: accept",
            "an update by tcs can be read only in its own round; set late: drop, or up: {ternary: FRACTION}",
            lambda job: job.stragglers.late == "accept" and _schemes(job)[0].codec == "tcs",
        ),
        _check_directions,
    ),
)
SIGN_CODEC: Final = Feature(
    "compression.up: sign",
    FEATURE.title,
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        Conflict(
            "aggregation",
            # `$rule` is replaced by the job's aggregation rule.
            "up: sign has its own rule, the majority, in place of $rule; remove the key",
            ROBUST_RULE.is_requested,
        ),
        Conflict("stragglers.late: accept", "up: sign counts the votes of one round; set late: drop"),
    ),
)


def check_compression(job: JobFile) -> None:
    """Validate the section `compression`. Each method that supports compression calls this from its own check."""
    run_validation_step(job, (AUTO_CODEC, FEATURE, SIGN_CODEC))
