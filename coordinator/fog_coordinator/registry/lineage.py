"""The versions from which a model descends, and what they have spent of the nodes' privacy. Pure.

A job gets the account of its ancestors when it is submitted, and its result's card carries that on with the job's own part. So the account
outlives the ancestors. Only behind versions of older releases, which have none, is the registry searched further.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.privacy.composition import combine_accounts
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.security.privacy import JobPrivacy, LineageAccount
from fog_common.wire.text import printable
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.privacy_spent import single_job_account, with_lineage


class _Parent(NamedTuple):
    reference: str
    """`NAME:N`, or the name of a file on the nodes."""
    file: Any = None
    """As the spec has it. A pushed card may name a version of another fleet, which only its file tells from ours."""


def inherited_account(spec: Mapping[str, Any], models: ModelRegistry) -> LineageAccount | UnsetType:
    """Sum up the ancestors of a submitted job. Return UNSET if it begins with random weights, or with a model of Hugging Face."""
    accounts: list[LineageAccount] = []
    parents, counted = deque(_parents(spec)), set[str]()
    while parents:
        parent = parents.popleft()
        name, version = printable(parent.reference, 64), _find_version(parent, models)
        if ":" not in parent.reference or (version is not None and version.card is None):
            accounts.append(LineageAccount(public=(name,)))
        elif version is None:
            accounts.append(LineageAccount(unprotected=(f"{name} (not in the registry)",)))
        elif version.ref not in counted:
            assert version.card is not None
            card, grandparents = version.card, list(_parents(_spec_of(version)))
            counted.add(version.ref)
            accounts.append(card.lineage or single_job_account(card.privacy))
            if card.lineage:  # it includes these, which a loop's job may name again in each cycle
                counted.update(
                    found.ref
                    for grandparent in grandparents
                    if (found := _find_version(grandparent, models)) is not None
                )
            else:
                parents.extend(grandparents)
            if not (card.privacy and card.privacy.unit):
                accounts.append(LineageAccount(unprotected=(f"{name} (trained without DP)",)))
            elif card.privacy.simulated:
                accounts.append(LineageAccount(unprotected=(f"{name} (simulated)",)))
    return combine_accounts(*accounts) if accounts else UNSET


def version_privacy(version: ModelVersion, models: ModelRegistry) -> JobPrivacy | UnsetType:
    """Return the privacy in a version's card. That of an older release gets its lineage as far as the registry still knows it."""
    if (card := version.card) is None or not card.privacy:
        return UNSET
    if card.lineage or not (inherited := inherited_account(_spec_of(version), models)):
        return card.privacy
    return with_lineage(card.privacy, combine_accounts(inherited, single_job_account(card.privacy)))


def with_version_privacy(version: ModelVersion, models: ModelRegistry) -> ModelVersion:
    return (
        version
        if version.card is None
        else replace(version, card=replace(version.card, privacy=version_privacy(version, models)))
    )


def _spec_of(version: ModelVersion) -> dict[str, Any]:
    """Return the keys of its job that name parents."""
    assert version.card is not None
    return {"retrain": {"model": version.parent}, "model": version.card.model, "learner": version.card.learner}


def _parents(spec: Mapping[str, Any]) -> Iterator[_Parent]:
    """The version that is retrained comes first. The card of a pushed file may hold anything."""
    retrain, model, learner = (spec.get(key) or {} for key in ("retrain", "model", "learner"))
    if retrain.get("model"):
        yield _Parent(retrain["model"], retrain.get("source"))
    if model.get("weights"):
        yield _Parent(str(model["weights"]), model.get("weights_file", {}))
    references, files = learner.get("weights") or (), learner.get("weight_files")
    for reference in map(str, references if isinstance(references, list | tuple) else [references]):
        yield _Parent(reference, files.get(reference, {}) if isinstance(files, dict) else {})


def _find_version(parent: _Parent, models: ModelRegistry) -> ModelVersion | None:
    name, _, number = parent.reference.partition(":")
    version = models.get(name, int(number)) if number.isdecimal() and len(number) < 10 else None
    return version if version is not None and parent.file in (None, msgspec.to_builtins(version.source)) else None
