"""Validates the job file's key `privacy.secure_aggregation`, with which the server, or the head of a cluster in an
aggregation tree, learns only the sum of the nodes' masked updates.

`job.stated_data_node_count` is 0 if the job file leaves it open.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.registry import method_of
from fog_learning.features.feature import Conflict, Feature
from fog_learning.features.participation import nodes_per_round
from fog_learning.features.privacy import NODE_EXPOSURE_CONFLICTS, UPDATE_EXPOSURE_CONFLICTS
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile


def too_few_nodes_reason(job: JobFile, nodes: int) -> str | None:
    """Return why `nodes` nodes with data are too few for secure aggregation, or None if they are enough."""
    if (count := nodes_per_round(job, nodes)) >= MIN_GROUP_SIZE:
        return None
    remedy = "use more nodes" if nodes < MIN_GROUP_SIZE else "raise `participation`"
    return f"a sum hides its updates only among {MIN_GROUP_SIZE} nodes or more, and a round has {count}; {remedy}"


def _too_few_nodes_errors(job: JobFile) -> dict[str, str]:
    reason = too_few_nodes_reason(job, job.stated_data_node_count or 10**9)  # if the number is open, assume plenty
    if not reason:
        return {}
    key = "nodes" if 0 < job.stated_data_node_count < MIN_GROUP_SIZE else "participation"
    return {key: reason}


def _is_star(job: JobFile) -> bool:
    """Whether the masked updates go directly to the top-level server.

    They do if the method has no aggregation tree, or the job gives the tree no intermediate layers. Otherwise cluster
    heads unmask the sums, so any aggregation rule and any compression can be used between them and the server.
    """
    return "topology" not in method_of(job).sections or job.specified_topology.layers == []


# In the reasons, $method and $rule stand for the job's method and aggregation rule. `fog` is the method that averages
# over a tree.
FEATURE: Final = Feature(
    "privacy.secure_aggregation",
    "Secure aggregation",
    error_group="privacy",  # its conflicts are reported together with those of the other privacy settings
    rules=(
        Conflict(
            "method.name",
            "the nodes of $method need more than a sum of updates; use fedavg or fog",
            lambda job: not method_of(job).secure,
        ),
        Conflict("privacy.dp.unit: node", "the server must see each update to clip it; set unit: row"),
        Conflict("contributions", "valuing a node needs its single update, which the sum hides; remove one of the two"),
        Conflict(
            # The remedies fix the tree in the job file, either layer by layer or by naming each node's parent.
            "topology: auto",
            "the links that nodes announce would decide who shares a sum; "
            "give `layers` or `parents`, or remove the key",
        ),
        Conflict(
            "aggregation",
            "$rule needs each single update; use mean, or fog with cluster heads",
            lambda job: _is_star(job) and job.averaging.rule != "mean",
        ),
        Conflict(
            "compression.up",
            "masked updates cannot be compressed; compress only `down`",
            lambda job: _is_star(job) and job.compression and job.compression.up != "none",
        ),
        Conflict(
            "nodes",
            f"a sum hides its updates only among {MIN_GROUP_SIZE} nodes or more in a round",
            find_violations=_too_few_nodes_errors,
        ),
        # Settings that would single out one update from the sum, or reveal something else about a single node.
        *UPDATE_EXPOSURE_CONFLICTS,
        *NODE_EXPOSURE_CONFLICTS,
    ),
)
