"""Validates the job file's section `topology`, which describes the aggregation tree of hierarchical federated learning.

The job either names each node's parent (`parents`), describes the layers of heads (`layers`), or leaves the tree to the
coordinator (`auto`).
"""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features.feature import has_setting
from fog_learning.job.sections import JobFile


def check_explicit_topology(job: JobFile) -> None:
    """Raise ConfigError if `layers` and `parents` are both given, or if `parents` has a cycle."""
    topology = job.specified_topology  # empty for `auto`
    if topology.parents and topology.layers is not None:
        raise ConfigError(
            "topology: `parents` names every inner node, while `layers` chooses them automatically; give one of the two"
        )
    for node in topology.parents:
        ancestor = topology.parents[node]
        path = [node]
        while ancestor in topology.parents and ancestor not in path:
            path.append(ancestor)
            ancestor = topology.parents[ancestor]
        if ancestor in path:
            raise ConfigError(
                f"topology.parents: {' -> '.join([*path, ancestor])} is a cycle; one of these nodes must have no parent"
            )


def check_auto_topology(job: JobFile) -> None:
    """Refuse `topology: auto` for any method with a tree except `fog`, the only one whose costs can be estimated."""
    if job.topology != "auto":
        return
    method = method_of(job)
    if "topology" in method.sections and method.name != "fog":
        raise ConfigError(
            f"topology: the costs of a tree of method {method.name} are not known; give `layers` or `parents`"
        )


def key_that_pins_tree(job: JobFile) -> str | None:
    """Return the key because of which an automatic tree stays as it was first chosen; None if the tree may change.

    With compression, asynchronous `rounds` or data that arrives during the job, a head has state that outlives a round.
    With differential privacy, repeating a part of a round in a new tree would spend more of the budget.
    """
    return next((key for key in ("compression", "rounds", "data.arrive", "privacy.dp") if has_setting(job, key)), None)
