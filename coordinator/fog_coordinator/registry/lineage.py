"""Traces a model's ancestors, and adds up the differential privacy (DP) budget that their training has spent.

That total is called an account. A job inherits its ancestors' account when it is submitted, and the model card of its
result (the metadata stored with the weights) keeps it together with the job's own spending. So the account survives
when ancestors are deleted. The registry is searched further back only from a card without an account, which a pushed
file may have at any time. This module does no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from fog_common.privacy.composition import combine_accounts
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.security.privacy import LineageAccount
from fog_common.wire.text import printable
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.privacy_spent import single_job_account


class _Parent(NamedTuple):
    """Weights from which a job starts."""

    reference: str
    """A version in the registry as `NAME:N`, or the name of a file on the nodes."""
    file: Any = None
    """The digest and size of the weights file as the job's spec has them, or None if they need not match.

    The card of an uploaded model may name a version in another fleet's registry, and only the file reveals that. If
    the spec should describe the file but does not, this is {}, which matches no version.
    """


def inherited_account(spec: Mapping[str, Any], models: ModelRegistry) -> LineageAccount | UnsetType:
    """Return the combined account of the ancestors that a job's spec (its job file as plain data) names.

    It is UNSET if the job starts from random weights or from a Hugging Face model. Weights without a card are listed as
    public. Ancestors that are missing or were trained without effective DP are listed as unprotected.
    """
    accounts: list[LineageAccount] = []
    parents = deque(_parents(spec))
    counted = set[str]()
    while parents:
        parent = parents.popleft()
        name = printable(parent.reference, 64)
        version = _find_version(parent, models)
        if ":" not in parent.reference or (version is not None and version.card is None):
            accounts.append(LineageAccount(public=(name,)))
        elif version is None:
            accounts.append(LineageAccount(unprotected=(f"{name} (not in the registry)",)))
        elif version.ref not in counted:
            assert version.card is not None
            card = version.card
            grandparents = list(_parents(spec_of(version)))
            counted.add(version.ref)
            accounts.append(card.lineage or single_job_account(card.privacy))
            if card.lineage:
                # That account covers the grandparents. A retraining job may name them again, so mark them as counted.
                counted.update(
                    found.ref
                    for grandparent in grandparents
                    if (found := _find_version(grandparent, models)) is not None
                )
            else:
                parents.extend(grandparents)
            if not (card.privacy and card.privacy.unit):  # the unit is what DP protects, and is None without DP
                accounts.append(LineageAccount(unprotected=(f"{name} (trained without DP)",)))
            elif card.privacy.simulated:  # its DP noise came from a known seed, so it protects nothing
                accounts.append(LineageAccount(unprotected=(f"{name} (simulated)",)))
    return combine_accounts(*accounts) if accounts else UNSET


def spec_of(version: ModelVersion) -> dict[str, Any]:
    """Rebuild the keys of the version's job spec that name its parents."""
    assert version.card is not None
    return {"retrain": {"model": version.parent}, "model": version.card.model, "learner": version.card.learner}


def _parents(spec: Mapping[str, Any]) -> Iterator[_Parent]:
    """Yield the parents that a spec names, the retrained version first. An uploaded card may hold any value."""
    # The section `learner` describes the user's own training code, which may load weights too.
    retrain, model, learner = (spec.get(key) or {} for key in ("retrain", "model", "learner"))
    if retrain.get("model"):
        yield _Parent(retrain["model"], retrain.get("source"))
    if model.get("weights"):
        yield _Parent(str(model["weights"]), model.get("weights_file", {}))
    references = learner.get("weights") or ()
    files = learner.get("weight_files")
    for reference in map(str, references if isinstance(references, list | tuple) else [references]):
        yield _Parent(reference, files.get(reference, {}) if isinstance(files, dict) else {})


def _find_version(parent: _Parent, models: ModelRegistry) -> ModelVersion | None:
    name, _, number = parent.reference.partition(":")
    if not number.isdecimal() or len(number) >= 10:  # too long for a version number
        return None
    version = models.get(name, int(number))
    if version is None or parent.file not in (None, msgspec.to_builtins(version.source)):
        return None
    return version
