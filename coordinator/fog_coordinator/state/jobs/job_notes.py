"""Keeps the notes of a job's nodes on how they have read their data.

Notes that differ only in files and numbers are one `JobNote`. The list only grows at its end, so a client that polls
the status needs only to count the notes that it has shown.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.disclosure import RUN_CHECK_HINT
from fog_common.wire.data.notes import MAX_NOTES, gist_of
from fog_common.wire.text import format_list, printable
from fog_coordinator.state.jobs.job import Job, JobNote

MAX_LENGTH: Final = 1000
MAX_JOB_NOTES: Final = 200
MAX_NAMED_NODES: Final = 12
TOO_MANY_NOTES: Final = f"there are more notes on the data than a job keeps; {RUN_CHECK_HINT}"


def record_notes(job: Job, node: str, texts: Sequence[str]) -> list[str]:
    """Keep all notes of a node's report with the job, and return those that are new from this node."""
    new_texts = []
    gists: list[str] = []
    for raw_text in texts[: MAX_NOTES + 1]:
        text = printable(raw_text, MAX_LENGTH)
        if not text:
            continue
        # A node's second note of a kind, such as one on another file, joins the second notes of the other nodes.
        gist = gist_of(text)
        note = _find_note(job, gist, gists.count(gist))
        gists.append(gist)
        if note is not None and node in note.nodes:
            continue
        node_is_full = sum(node in kept.nodes for kept in job.notes) >= MAX_NOTES
        if node_is_full or (note is None and len(job.notes) >= MAX_JOB_NOTES):
            text = TOO_MANY_NOTES
            note = _find_note(job, gist_of(text), 0)
        if note is None:
            note = JobNote(text, [])
            job.notes.append(note)
        if node not in note.nodes:
            note.nodes.append(node)
            note.texts_differ |= text != note.text
            new_texts.append(text)
    return new_texts


def choice_notes(job: Job) -> tuple[str, ...]:
    """Return 'NODES: TEXT' for each key that the coordinator has chosen before the job began."""
    notes = []
    if "compression" in job.pace.keys and not job.pace.has_late_codec:
        notes.append(
            f"{job.pace.thin_node}: its link is slow, so the job is compressed, which changes the model slightly; "
            "`compression: none` keeps it exact"
        )
    if "train.batch_shares" in job.pace.keys:
        notes.append(
            f"{format_list(sorted(job.spec['train']['batch_shares']))}: slower than the other nodes, so it trains on "
            "smaller batches, which changes the model slightly; `train.batch_shares: {}` keeps it exact"
        )
    return tuple(notes)


def note_lines(job: Job) -> tuple[str, ...]:
    """Return 'NODES: TEXT' for each of the coordinator's choices, which are final before any is shown, and each note."""
    lines = list(choice_notes(job))
    for note in job.notes:
        nodes = sorted(note.nodes, key=lambda node: (len(node), node))  # pi-2 comes before pi-10
        source = f" (on {note.nodes[0]}; similar on the others)" if note.texts_differ else ""
        lines.append(f"{format_list(nodes, MAX_NAMED_NODES)}: {note.text}{source}")
    return tuple(lines)


def _find_note(job: Job, gist: str, index: int) -> JobNote | None:
    similar = [note for note in job.notes if gist_of(note.text) == gist]
    return similar[index] if index < len(similar) else None
