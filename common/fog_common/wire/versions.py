"""Decides which versions of foglearn work together (see docs/how-to/upgrade.md).

The coordinator checks the version that each node's agent (its foglearn daemon) announces. The reasons that these
functions return are worded to follow a node's name, as in 'pi-1 has foglearn 0.1.0 and …'.
"""

from __future__ import annotations

import re
from typing import Final

from fog_common.compat.version import VERSION

MIN_PEER_VERSION: Final = "0.1.0"
"""The oldest agent that this coordinator works with, and the oldest coordinator that this agent works with."""
MIN_VERSION_FOR_STRINGS: Final = "0.2.0"
"""The oldest agent that can serve a model whose inputs include strings."""
MIN_VERSION_FOR_SEALING: Final = "0.2.0"
"""The oldest agent that can join a sealed job, which encrypts its messages end to end."""
MIN_VERSION_FOR_NEW_DATA_RULES: Final = "0.3.0"
"""The oldest agent that knows `DesiredJob.new_data_rules`."""
MIN_VERSION_FOR_SOURCES: Final = "0.3.0"
"""The oldest agent that can feed a served model from a camera or a sensor."""
MIN_VERSION_FOR_DRIFT_ACCEPTANCE: Final = "0.3.0"
"""The oldest agent that knows `Deployment.drift_acceptance`. An older one would refuse a sealed job that has it."""
MIN_VERSION_FOR_DISTINCT_EXAMPLES: Final = "0.3.0"
"""The oldest agent that counts the copies of an input once for the gate on labels."""
MIN_VERSION_FOR_OUTLINES: Final = "0.3.0"
"""The oldest agent that knows `StatsRequest.outline`."""
MIN_VERSION_FOR_SUMS: Final = "0.3.0"
"""The oldest agent that knows the models `ridge` and `kmeans`."""
MIN_VERSION_FOR_DETECTORS: Final = "0.3.0"
"""The oldest agent that answers photos with boxes, and limits the memory of a graph that has its own NMS."""
MIN_VERSION_FOR_LABELLING: Final = "0.3.0"
"""The oldest agent that shows its examples and events on the fleet's page."""
MIN_VERSION_FOR_REVOKED_OPERATORS: Final = "0.3.0"
"""The oldest agent that keeps the list of revoked operators."""
MIN_VERSION_FOR_AGENT_LOG: Final = "0.3.0"
"""The oldest agent that keeps its own log, and sends it."""
MIN_VERSION_FOR_CA_CHANGE: Final = "0.3.0"
"""The oldest agent that can move to a new certificate authority."""
MIN_VERSION_FOR_BASELINES: Final = "0.4.0.dev1"
"""The oldest agent that knows the model `baseline`. The last commit of 0.3.0 announces 0.4.0.dev0."""
MIN_VERSION_FOR_ALARMS: Final = "0.4.0.dev1"
"""The oldest agent that reports alarms."""
MIN_VERSION_FOR_INPUT_FEATURES: Final = "0.4.0.dev1"
"""The oldest agent that knows `Signature.input_features`."""
MIN_VERSION_FOR_SMALL_NODES: Final = "0.4.0.dev2"
"""The oldest agent that has a shared process, and knows `Deployment.swaps_in_place`."""
MIN_VERSION_FOR_OFFLOAD: Final = "0.4.0.dev3"
"""The oldest agent that can run a model without cut points for another node, or have another node run it."""

_VERSION_PATTERN: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})(?:\.dev([0-9]{1,9}))?")


def is_before(version: str, other: str) -> bool:
    """Whether `version` is older than `other`, or False if either cannot be parsed. `.devN` counts if both have it."""
    first, second = _VERSION_PATTERN.match(version), _VERSION_PATTERN.match(other)
    if first is None or second is None:
        return False
    count = 4 if first[4] and second[4] else 3
    return [*map(int, first.groups()[:count])] < [*map(int, second.groups()[:count])]


def version_mismatch(agent_version: str, min_coordinator_version: str) -> str | None:
    """Return why this coordinator cannot work with an agent of that version, or None if it can."""
    if is_before(agent_version, MIN_PEER_VERSION):
        return (
            f"{_describe_versions(agent_version)}, which needs agents of {MIN_PEER_VERSION} or later: upgrade the node"
        )
    if is_before(VERSION, min_coordinator_version):
        return (
            f"{_describe_versions(agent_version)}, "
            f"but the agent needs {_sanitise_version(min_coordinator_version)} or later: upgrade the coordinator"
        )
    return None


def sealing_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot join end-to-end encrypted jobs, or None if it is new enough."""
    if is_before(agent_version, MIN_VERSION_FOR_SEALING):
        return (
            f"{_describe_versions(agent_version)}; sealed jobs need {MIN_VERSION_FOR_SEALING} or later: "
            "upgrade the node, then `fogctl enroll` it"
        )
    return None


def string_serving_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot serve a model that takes strings, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_STRINGS):
        return (
            f"{_describe_versions(agent_version)}; "
            f"models that take words need {MIN_VERSION_FOR_STRINGS} or later: upgrade the node"
        )
    return None


def source_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot read cameras and sensors, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_SOURCES):
        return f"{_describe_versions(agent_version)}; sources need {MIN_VERSION_FOR_SOURCES} or later: upgrade the node"
    return None


def sums_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot fit a model from sums or serve one with a base, or else None."""
    if is_before(agent_version, MIN_VERSION_FOR_SUMS):
        return (
            f"{_describe_versions(agent_version)}; ridge and kmeans need {MIN_VERSION_FOR_SUMS} or later: "
            "upgrade the node"
        )
    return None


def baseline_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot fit or serve the model `baseline`, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_BASELINES):
        return (
            f"{_describe_versions(agent_version)}; the model baseline needs {MIN_VERSION_FOR_BASELINES} or later: "
            "upgrade the node, or train with --set model.name=kmeans"
        )
    return None


def alarm_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot report alarms, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_ALARMS):
        return f"{_describe_versions(agent_version)}; alarms need {MIN_VERSION_FOR_ALARMS} or later: upgrade the node"
    return None


def input_features_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot feed several inputs of a model from a sensor, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_INPUT_FEATURES):
        return (
            f"{_describe_versions(agent_version)}; feeding several inputs from a sensor needs "
            f"{MIN_VERSION_FOR_INPUT_FEATURES} or later: upgrade the node"
        )
    return None


def detector_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot run a detector that was trained here or has its own NMS, or None."""
    if is_before(agent_version, MIN_VERSION_FOR_DETECTORS):
        return (
            f"{_describe_versions(agent_version)}; this detector needs {MIN_VERSION_FOR_DETECTORS} or later: "
            "upgrade the node"
        )
    return None


def offload_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot take part in offloading a whole model, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_OFFLOAD):
        return (
            f"{_describe_versions(agent_version)}; `--cut input` needs {MIN_VERSION_FOR_OFFLOAD} or later for this "
            "model: upgrade the node"
        )
    return None


def drift_acceptance_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot be told what is normal, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_DRIFT_ACCEPTANCE):
        return (
            f"{_describe_versions(agent_version)}; accepting drift needs {MIN_VERSION_FOR_DRIFT_ACCEPTANCE} or later: "
            "upgrade the node, or stop the job and serve the model again"
        )
    return None


def labelling_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot show examples and events, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_LABELLING):
        return (
            f"{_describe_versions(agent_version)}; showing examples needs {MIN_VERSION_FOR_LABELLING} or later: "
            "upgrade the node"
        )
    return None


def agent_log_refusal(agent_version: str) -> str | None:
    """Return why an agent of that version cannot send its own log, or None if it can."""
    if is_before(agent_version, MIN_VERSION_FOR_AGENT_LOG):
        return (
            f"{_describe_versions(agent_version)}; sending its log needs {MIN_VERSION_FOR_AGENT_LOG} or later: "
            "upgrade the node, or run `journalctl -u fog-agent` there"
        )
    return None


def _describe_versions(agent_version: str) -> str:
    return f"has foglearn {_sanitise_version(agent_version)} and the coordinator has {VERSION}"


def _sanitise_version(version: str) -> str:
    """Return only the numbers of a version, dropping any other text that a node has put into it."""
    match = _VERSION_PATTERN.match(version)
    return match[0] if match is not None else "of an unknown version"
