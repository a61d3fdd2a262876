"""Checks a verdict that the coordinator has relayed, and stores it with the sample that it covers."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.lesson_store import LessonStore
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.alarms.sampling import joined
from fog_common.errors import Refused, WireError
from fog_common.wire.serving.verdicts import GivenVerdict
from fog_common.wire.text import printable

CLOCK_MARGIN_S: Final = 1.0


def teaching_refusal(setup: WorkerSetup, changes_model: bool = True) -> str:
    """Return why the node's policy lets no model learn from what it watches, if so."""
    if not (setup.alarms and setup.alarms.evidence_days):
        return "it keeps no evidence to learn from; raise `policy.alarms.evidence_days` in its agent.yaml"
    if setup.privacy_budgets:
        return "it has a privacy budget, and a baseline would show its readings without noise"
    if changes_model and "own_model" in setup.withhold:
        return "it keeps its machines' baselines to itself; take `own_model` out of `policy.withhold` in its agent.yaml"
    return ""


def check_verdict(setup: WorkerSetup, given: GivenVerdict, revoked: Container[str]) -> None:
    """Raise Refused unless one of the node's labellers has given it."""
    user = printable(given.user, 64)
    if reason := teaching_refusal(setup, given.verdict == "normal"):
        raise Refused(reason)
    if given.user in revoked:
        raise Refused(f"operator {user} is revoked; let another labeller close the alarm")
    if given.user not in setup.capture.labellers:
        raise Refused(
            f"it learns only from its labellers; add `{user}` to `policy.capture.labellers` in its agent.yaml, "
            "restart its agent, and close the alarm again"
        )
    if setup.identity is None:
        return
    from fog_common.identity.keyring import Keyring

    keys = Keyring.read(setup.identity)
    try:
        signer = keys.verify_certificate(given.certificate) if given.certificate else None
    except WireError:
        signer = None
    if not (
        signer
        and (signer.name, signer.kind) == (given.user, "operator")
        and signer.expires_at > given.at
        and keys.is_valid_signature(given.bytes_to_sign(setup.node), given.signature, signer)
    ):
        raise Refused(f"{user} has not signed the verdict with a valid certificate; check `identity` in fogctl.yaml")


def store_verdict(store: LessonStore, given: GivenVerdict, fleet_time: Callable[[float], float]) -> None:
    """A correction keeps the sample of the first verdict. Raises Refused if the alarm has never had one here."""
    given = replace(given, certificate=b"", signature=b"")
    if (earlier := store.entry(given.key)) and earlier.given:
        if given.at > earlier.given.at:
            store.save([(replace(earlier, given=given), None)])
        return
    entries = [each for each in map(store.entry, given.episodes) if each and each.machine.model == given.model]
    samples = [sample for each in entries if (sample := store.sample(each.key))]
    # The coordinator splits off what an episode has gained after a verdict, which may have gone to another node.
    since, until = given.since - CLOCK_MARGIN_S, given.at + CLOCK_MARGIN_S
    sample = joined(samples, lambda at: since <= fleet_time(at) <= until)
    is_split = any(each.given and {*each.given.episodes} & {*given.episodes} for each in store.verdicts())
    if sample is None and not is_split:  # a clock has been set
        sample = joined(samples, lambda at: fleet_time(at) <= until)
    if sample is None:
        raise Refused(
            "it has no evidence of this alarm, which was erased, lost or too old; answer the next one like it"
        )
    store.save([(replace(entries[-1], key=given.key, first_time=entries[0].first_time, given=given), sample)])
