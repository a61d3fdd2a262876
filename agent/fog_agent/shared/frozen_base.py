"""Decides whether a node needs a job's pretrained base.

With a model from sums, only nodes that read examples do. With a frozen front, only the nodes that run torch do.
"""

from __future__ import annotations

from typing import Any

from fog_common.wire.control.messages import DesiredJob


def unneeded_base_digest(desired: DesiredJob, node: str) -> str | None:
    """Return the digest of the job's frozen base if no task on this node needs it, and otherwise None.

    It reads the job file as plain values, because the agent's daemon does not load the code that validates one.
    """
    model = _section(desired.spec, "model")
    base = _section(model, "base")
    if not base:
        return None
    if _section(base, "front"):
        return str(_section(base, "file").get("digest")) if desired.torch_free else None
    from fog_learning.job.model_traits import traits_of

    traits = traits_of(model.get("name"))
    if not traits.is_from_sums:
        return None
    evaluation = _section(desired.spec, "evaluation")
    evaluating_role = None
    if evaluation.get("where", "central") == "central":
        evaluating_role = "server" if evaluation.get("by", "root") == "root" else "rater"
    tasks = [peer for peer in desired.placement.tasks if peer.node == node]
    reads_examples = any(peer.slot >= 0 or peer.role == evaluating_role for peer in tasks)
    # Unless the job states its classes, every node counts them in its data, and reading texts takes the tokenizer.
    counts_classes_of_texts = not base.get("image") and traits.sums_by_class and "classes" not in model
    if reads_examples or counts_classes_of_texts:
        return None
    return str(_section(base, "file").get("digest"))


def _section(parent: dict[str, Any], key: str) -> dict[str, Any]:
    section = parent.get(key)
    return section if isinstance(section, dict) else {}
