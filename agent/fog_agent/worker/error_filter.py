"""Decides which form of an error leaves the node (ADR 75). Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.policy import is_private
from fog_common.disclosure import SEE_CHECK, as_problem
from fog_common.identity.interfaces import Keys
from fog_common.sealing.error_details import MAX_ERRORS, MAX_LENGTH, new_reference, sealed_details
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.security.signatures import SealedParcel
from fog_common.wire.text import printable

SHORT_LENGTH: Final = 300
"""Characters of a text that the coordinator must find again, although reports cut long ones."""


class ErrorFilter:
    """All errors of one worker's preflight and ops pass through it, before a task or the agent sees them."""

    def __init__(self, setup: WorkerSetup) -> None:
        self._budgets, self._simulated = setup.privacy_budgets, setup.backend == "simulated"
        self._details: dict[str, str] = {}
        self.parcel: SealedParcel | UnsetType = UNSET
        """See WorkerState.error_details."""

    def outgoing(self, text: str, job: DesiredJob, keys: Keys | None) -> str:
        """Return the text that may travel in the clear. keys: the node's, in a sealed job."""
        problem, full = as_problem(text), str(text)
        if is_private(job, self._budgets):
            hint = f"{SEE_CHECK}, or simulate without privacy.dp" if self._simulated else SEE_CHECK
            return full if problem.public == full else f"{problem.public}; {hint}"
        if self._simulated or job.deployment is not None or problem.unsealed == full:  # a client needs to know why its request has failed
            return full
        if keys is None or job.grant is None:
            return f"{problem.unsealed}; {SEE_CHECK}"
        full = printable(full, MAX_LENGTH)
        if known := next((short for short, each in self._details.items() if each == full), None):
            return known
        short = f"{' '.join(printable(problem.unsealed, SHORT_LENGTH).split())}; {SEE_CHECK}{new_reference(keys)}"
        self._details = dict([*self._details.items(), (short, full)][-MAX_ERRORS:])
        self.parcel = sealed_details(keys, keys.holder(job.grant.certificate), (job.job, job.submitted_at), self._details)
        return short
