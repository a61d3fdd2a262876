"""Decides how much of an error message may leave the node, since it could quote training data (ADR 75)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET, UnsetType

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.policy import is_private
from fog_common.disclosure import RUN_CHECK_HINT, as_problem
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.error_details import MAX_ERRORS, MAX_LENGTH, new_reference, seal_error_details
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.notes import MAX_NOTE_CHARS, MAX_NOTES, with_unsealed_form
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.text import printable

MAX_SUMMARY_LENGTH: Final = 300
"""The length limit of a summary. Reports truncate long texts, which would cut off the reference at its end."""
PRIVATE_NOTES: Final = "any notes on how the data was read stay on the node, because its rows are private"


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
        self._private_hint = f"{RUN_CHECK_HINT}, or simulate without privacy.dp" if self._simulated else RUN_CHECK_HINT
        self._full_text_by_summary: dict[str, str] = {}
        self.sealed_envelope: SealedEnvelope | UnsetType = UNSET
        """The full texts of recent errors, encrypted for the coordinator. See WorkerState.error_details."""

    def redact_notes(self, notes: Sequence[str], job: DesiredJob, keys: IdentityKeys | None) -> tuple[str, ...]:
        """Return what may travel unencrypted of the notes on the node's files, which follow the rules for errors.

        A private job reports one sentence whatever the notes are, because a single row can decide whether there is one.
        """
        if is_private(job, self._privacy_budgets):
            return (f"{PRIVATE_NOTES}; {self._private_hint}",)
        shown_count = len(notes) if len(notes) <= MAX_NOTES else MAX_NOTES - 1
        texts = []
        for note in map(with_unsealed_form, notes[:shown_count]):
            # The envelope holds only a few full texts, and the first notes matter most.
            has_room = len(self._full_text_by_summary) < MAX_ERRORS
            texts.append(self.redact(note, job, keys if has_room else None, MAX_NOTE_CHARS))
        if shown_count < len(notes):
            texts.append(f"{len(notes) - shown_count} more notes are not shown; {RUN_CHECK_HINT}")
        return tuple(texts)

    def redact(
        self, text: str, job: DesiredJob, keys: IdentityKeys | None, max_summary_length: int = MAX_SUMMARY_LENGTH
    ) -> str:
        """Return the text that may travel unencrypted. `keys` are the node's keys if the job is sealed."""
        problem = as_problem(text)
        full_text = str(text)
        # RUN_CHECK_HINT tells the user to run `fog-agent check` on the node for the details.
        if is_private(job, self._privacy_budgets):
            return full_text if problem.public == full_text else f"{problem.public}; {self._private_hint}"
        # A serving job withholds nothing, because it has no rows. The errors of requests are redacted before.
        if self._simulated or job.deployment is not None or problem.unsealed == full_text:
            return full_text
        if keys is None or job.grant is None:  # only a sealed job has a grant, the coordinator's message with its key
            return f"{problem.unsealed}; {RUN_CHECK_HINT}"
        full_text = printable(full_text, MAX_LENGTH)
        for known_summary, known_text in self._full_text_by_summary.items():
            if known_text == full_text:
                return known_summary
        one_line = " ".join(printable(problem.unsealed, max_summary_length).split())
        # The reference is a random number that makes the summary unique, so the coordinator can look up its full text.
        summary = f"{one_line}; {RUN_CHECK_HINT}{new_reference(keys)}"
        self._full_text_by_summary = dict([*self._full_text_by_summary.items(), (summary, full_text)][-MAX_ERRORS:])
        coordinator = keys.verify_certificate(job.grant.certificate)
        job_identity = (job.job, job.submitted_at)
        self.sealed_envelope = seal_error_details(keys, coordinator, job_identity, self._full_text_by_summary)
        return summary
