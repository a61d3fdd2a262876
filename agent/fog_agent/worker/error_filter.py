"""Decides how much of an error message may leave the node, since it could quote training data (ADR 75)."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.policy import is_private
from fog_common.disclosure import RUN_CHECK_HINT, as_problem
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.error_details import MAX_ERRORS, MAX_LENGTH, new_reference, seal_error_details
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.text import printable

MAX_SUMMARY_LENGTH: Final = 300
"""The length limit of a summary. Reports truncate long texts, which would cut off the reference at its end."""


class ErrorFilter:
    """Redacts the errors of one worker's start-up checks and tensor computations, before a task or the agent sees them.

    A private job (one under differential privacy or a privacy budget) reports only an error's `public` form, which
    reveals nothing about the data. Other training jobs report a summary, the `unsealed` form, which quotes no value and
    may travel unencrypted. If such a job is sealed (encrypted end to end), the full text is also sent, encrypted for
    the coordinator. Serving jobs and simulations that are not private report the full text.
    """

    def __init__(self, setup: WorkerSetup) -> None:
        self._privacy_budgets = setup.privacy_budgets
        self._simulated = setup.backend == "simulated"  # the job runs in the simulator, not on real nodes
        self._full_text_by_summary: dict[str, str] = {}
        self.sealed_envelope: SealedEnvelope | UnsetType = UNSET
        """The full texts of recent errors, encrypted for the coordinator. See WorkerState.error_details."""

    def redact(self, text: str, job: DesiredJob, keys: IdentityKeys | None) -> str:
        """Return the text that may travel unencrypted. `keys` are the node's keys if the job is sealed."""
        problem = as_problem(text)
        full_text = str(text)
        # RUN_CHECK_HINT tells the user to run `fog-agent check` on the node for the details.
        if is_private(job, self._privacy_budgets):
            hint = f"{RUN_CHECK_HINT}, or simulate without privacy.dp" if self._simulated else RUN_CHECK_HINT
            return full_text if problem.public == full_text else f"{problem.public}; {hint}"
        # A serving job withholds nothing, because a client needs to know why its request has failed.
        if self._simulated or job.deployment is not None or problem.unsealed == full_text:
            return full_text
        if keys is None or job.grant is None:  # only a sealed job has a grant, the coordinator's message with its key
            return f"{problem.unsealed}; {RUN_CHECK_HINT}"
        full_text = printable(full_text, MAX_LENGTH)
        for known_summary, known_text in self._full_text_by_summary.items():
            if known_text == full_text:
                return known_summary
        one_line = " ".join(printable(problem.unsealed, MAX_SUMMARY_LENGTH).split())
        # The reference is a random number that makes the summary unique, so the coordinator can look up its full text.
        summary = f"{one_line}; {RUN_CHECK_HINT}{new_reference(keys)}"
        self._full_text_by_summary = dict([*self._full_text_by_summary.items(), (summary, full_text)][-MAX_ERRORS:])
        coordinator = keys.verify_certificate(job.grant.certificate)
        job_identity = (job.job, job.submitted_at)
        self.sealed_envelope = seal_error_details(keys, coordinator, job_identity, self._full_text_by_summary)
        return summary
