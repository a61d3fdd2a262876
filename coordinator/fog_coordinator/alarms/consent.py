"""Says which nodes of a serving job keep their alarms or their evidence to themselves."""

from __future__ import annotations

from fog_common.wire.api.states import PLACED_STATES
from fog_common.wire.serving.alarms import CONSENT_LINE
from fog_common.wire.text import group_nodes_by_text
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.serving.inference.flat_answers import is_anomaly_detector

MAX_NAMED_NODES = 20


def raises_alarms(job: Job) -> bool:
    if job.serving is None or not job.source_names:
        return False
    return bool(job.spec["method"].get("alarm_classes")) or is_anomaly_detector(job.serving.signature)


def missing_consent(job: Job, node: Node) -> str | None:
    """Return why the job's alarms do not leave the node, worded to follow its name, or None."""
    if node.profile.reports_alarms or not raises_alarms(job):
        return None
    return f"withholds its alarms; add `{CONSENT_LINE}` under `policy` in its agent.yaml, and restart its agent"


def consent_warnings(job: Job, node_table: NodeTable) -> list[str]:
    if job.state not in PLACED_STATES or not raises_alarms(job):
        return []
    no_viewer = (
        f"shows the curves and photos of its alarms to nobody; add `{job.user}` to `policy.capture.labellers` in its "
        "agent.yaml, and restart its agent"
    )
    nodes = [node for node in node_table.known(job.roster) if not node.profile.evidence_viewers]
    return group_nodes_by_text(
        sorted((node.node, missing_consent(job, node) or no_viewer) for node in nodes), MAX_NAMED_NODES
    )
