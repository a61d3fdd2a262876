"""Keeps the table `holdout` of a capture store, which says for each row whether it trains, is held out or is unused.

Copies of an input have one `digest`, and share all columns that a Placement has. `label_order` is set once a row has a
label. A row is `pending` until it has been compared with those around it, which happens in blocks.

The table only adds to the store's format. A release that does not know it reads and writes the store as before, the
triggers keep the table in step, and the rows that it lacks are entered when they are next needed.
"""

from __future__ import annotations

import math
import secrets
import sqlite3
from collections.abc import Set
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3
from msgspec.structs import astuple

from fog_agent.shared.holdout_stretches import Placement, keep_apart, place_alone, place_streams
from fog_learning.serving.inference.messages import InferTensor

if TYPE_CHECKING:
    from fog_agent.shared.near_copies import Array, Sketch

BLOCK_ROWS: Final = 384
CONTEXT_ROWS: Final = 128
"""How many earlier inputs are looked at again with each block."""
SAMPLE_ROWS: Final = 256
MAX_OUTLINES: Final = 10_000
"""Among how many of the newest inputs a near copy is found that is in no stream. A stream's step counts as one."""
MAX_COPIES: Final = 4
MAX_REVIEWED_ROWS: Final = 4096
MAX_REVIEWED_ROWS_IF_CROWDED: Final = 20_000
_NEW_REVISION: Final = "BEGIN UPDATE holdout_revision SET revision = random(); END"
_SCHEMA: Final = (
    "CREATE TABLE holdout (seq INTEGER PRIMARY KEY, digest INT, stretch INT, anchor INT, step INT, side TEXT, "
    "is_revisit INT, is_random INT, label_order INT, pending INT)",
    "CREATE INDEX holdout_copies ON holdout (digest, label_order)",
    "CREATE INDEX holdout_anchors ON holdout (digest) WHERE anchor = digest",
    "CREATE INDEX holdout_pending ON holdout (seq, label_order) WHERE pending",
    "CREATE INDEX holdout_votes ON holdout (stretch, label_order) WHERE side = 'held_out' AND label_order IS NOT NULL",
    # The revision changes with anything that concerns a labelled row, so that what was counted can be kept till then.
    "CREATE TABLE holdout_revision (revision INT)",
    "INSERT INTO holdout_revision VALUES (random())",
    f"CREATE TRIGGER holdout_added AFTER INSERT ON holdout WHEN new.label_order IS NOT NULL {_NEW_REVISION}",
    f"CREATE TRIGGER holdout_changed AFTER UPDATE ON holdout WHEN new.label_order IS NOT NULL {_NEW_REVISION}",
    f"CREATE TRIGGER holdout_erased AFTER DELETE ON holdout WHEN old.label_order IS NOT NULL {_NEW_REVISION}",
    "CREATE TRIGGER holdout_erase AFTER DELETE ON rows BEGIN DELETE FROM holdout WHERE seq = old.seq; END",
    "CREATE TRIGGER holdout_label AFTER UPDATE OF label ON rows BEGIN UPDATE holdout "
    "SET label_order = coalesce(label_order, (SELECT labels_total FROM facts)) WHERE seq = new.seq; END",
)
_SHARED_COLUMNS: Final = "stretch, anchor, step, side, is_revisit, is_random"
_SELECT_PLACEMENT: Final = (
    f"SELECT seq, digest, {_SHARED_COLUMNS}, "
    "EXISTS (SELECT 1 FROM holdout AS copy WHERE copy.digest = holdout.digest AND copy.label_order IS NOT NULL) "
    "FROM holdout"
)


def digest_of(content: bytes) -> int:
    return int.from_bytes(blake3(content).digest(7))


def create_if_missing(database: sqlite3.Connection) -> None:
    if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'holdout'").fetchone():
        for statement in _SCHEMA:
            database.execute(statement)


def enter(database: sqlite3.Connection, seq: int, digest: int, use: str, is_labelled: bool) -> None:
    """Enter a row that has just been stored. A copy of a known input goes where that is."""
    is_random = use != "unsure"
    known = database.execute(f"SELECT {_SHARED_COLUMNS} FROM holdout WHERE digest = ? LIMIT 1", (digest,)).fetchone()
    shared = known or (digest, digest, None, "held_out" if use == "held_out" else None, False, is_random)
    database.execute(
        "INSERT INTO holdout VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (seq, digest, *shared, 0 if is_labelled else None, known is None or known[3] is None),
    )
    if is_random and not shared[-1]:
        database.execute("UPDATE holdout SET is_random = 1 WHERE digest = ?", (digest,))


def enter_rows_of_earlier_releases(database: sqlite3.Connection) -> None:
    """Enter the rows that the table lacks. Those with a label keep their side, but a held-out copy holds all out."""
    sides = {}
    for seq, use, label, content in database.execute(
        "SELECT seq, use, label, inputs FROM rows WHERE seq > (SELECT coalesce(max(seq), 0) FROM holdout)"
    ):
        digest = digest_of(content)
        enter(database, seq, digest, use, label is not None)
        if use == "held_out":
            sides[digest] = "held_out"
        elif label is not None:
            sides.setdefault(digest, "training")
    database.executemany(
        "UPDATE holdout SET side = ? WHERE digest = ? AND side IS NULL",
        ((side, digest) for digest, side in sides.items()),
    )


def rename_after_erasing(database: sqlite3.Connection) -> None:
    """Give random names to the stretches and anchors that are named by the digest of an input that is gone."""
    gone = database.execute(
        "SELECT stretch FROM holdout UNION SELECT anchor FROM holdout EXCEPT SELECT digest FROM holdout"
    )
    names = {digest: secrets.randbits(56) for (digest,) in gone}
    renamed = [
        (names.get(stretch, stretch), names.get(anchor, anchor), seq)
        for seq, stretch, anchor in database.execute("SELECT seq, stretch, anchor FROM holdout")
        if stretch in names or anchor in names
    ]
    database.executemany("UPDATE holdout SET stretch = ?, anchor = ? WHERE seq = ?", renamed)


def is_placing_due(database: sqlite3.Connection, every_row: bool) -> bool:
    """Whether a pending row has a label, or the pending rows fill a block. With `every_row`, whether there is any."""
    rows, labelled = database.execute("SELECT count(*), count(label_order) FROM holdout WHERE pending").fetchone()
    return bool(labelled or rows >= (1 if every_row else BLOCK_ROWS))


class BlockPlacer:
    """Places pending rows. It keeps the sketches that the next block will need."""

    def __init__(self) -> None:
        self._sketches: dict[int, Sketch] = {}
        self._outlines: dict[int, Array] = {}

    def place_next_block(self, database: sqlite3.Connection) -> bool:
        """Place the oldest pending rows, and return whether more are pending."""
        block = database.execute(f"{_SELECT_PLACEMENT} WHERE pending ORDER BY seq LIMIT ?", (BLOCK_ROWS,)).fetchall()
        if not block:
            return False
        first_seq, last_seq = block[0][0], block[-1][0]
        context = database.execute(
            f"{_SELECT_PLACEMENT} WHERE seq < ? ORDER BY seq DESC LIMIT ?", (first_seq, CONTEXT_ROWS)
        ).fetchall()
        # Sorting by digest draws a random sample that changes little from one block to the next. Half of it is
        # anchors, so that a scene cannot fill it by lasting long.
        sample = [
            row
            for condition, order in (("anchor = digest", "ASC"), ("1", "DESC"))
            for row in database.execute(
                f"{_SELECT_PLACEMENT} WHERE {condition} GROUP BY digest ORDER BY digest {order} LIMIT ?",
                (SAMPLE_ROWS // 2,),
            )
        ]
        sequence = {row[1]: row for row in (*reversed(context), *block)}
        rows = sequence | {row[1]: row for row in sample if row[1] not in sequence}
        for anchor in {row[3] for row in sequence.values()} - rows.keys():
            if row := database.execute(f"{_SELECT_PLACEMENT} WHERE digest = ? LIMIT 1", (anchor,)).fetchone():
                rows[anchor] = row

        sketches = {digest: self._sketch(database, row[0], digest) for digest, row in rows.items()}
        placements = {digest: Placement(*row[1:]) for digest, row in rows.items()}
        singles = {row[1]: placements[row[1]] for row in block if placements[row[1]].step is None}
        found = self._find_copies(database, singles.keys(), sketches, last_seq) if singles else {}
        copies = {
            digest: [placements.get(copy) or _read_placement(database, copy) for copy in found.get(digest, ())]
            for digest in singles
        }
        # An input takes the stretch of its first copy now, in case it turns out to begin a stream.
        for digest, placement in singles.items():
            placement.stretch = copies[digest][0].stretch if copies[digest] else placement.stretch
        is_crowded = _place(placements, sketches, list(sequence), {row[1] for row in sample})
        for digest, placement in singles.items():
            if placement.step is None:
                place_alone(placement, copies[digest])
            else:
                keep_apart(placement, copies[digest])
        for digest in sequence:
            _save(database, placements[digest], rows[digest])
        database.execute("UPDATE holdout SET pending = 0 WHERE pending AND seq <= ?", (last_seq,))

        recent = list(sequence)[-CONTEXT_ROWS:]
        self._sketches = {digest: sketches[digest] for digest in (*recent, *(row[1] for row in sample))}
        if database.execute("SELECT 1 FROM holdout WHERE pending").fetchone():
            return True
        has_new_inputs = any(Placement(*row[1:]).side is None for row in block)
        if has_new_inputs and _is_review_due(first_seq, last_seq, is_crowded):
            database.execute("UPDATE holdout SET pending = 1")
            return True
        return False

    def _find_copies(
        self, database: sqlite3.Connection, digests: Set[int], sketches: dict[int, Sketch], last_seq: int
    ) -> dict[int, list[int]]:
        """Return the first few near copies that came before each of these inputs, the oldest first."""
        from fog_agent.shared.scattered_copies import earlier_copies, outline_of

        anchors = database.execute(
            "SELECT digest, min(seq) FROM holdout INDEXED BY holdout_anchors WHERE anchor = digest AND seq <= ? "
            "GROUP BY digest ORDER BY 2 DESC LIMIT ?",
            (last_seq, MAX_OUTLINES),
        ).fetchall()
        known = self._outlines
        self._outlines = {
            digest: known[digest]
            if digest in known
            else outline_of(sketches.get(digest) or self._sketch(database, seq, digest))
            for digest, seq in reversed(anchors)
        }
        copies = {}
        for shape in {self._outlines[digest].shape for digest in digests & self._outlines.keys()}:
            stored = [digest for digest, outline in self._outlines.items() if outline.shape == shape]
            rows = [row for row, digest in enumerate(stored) if digest in digests]
            for row, found in earlier_copies([self._outlines[digest] for digest in stored], rows):
                copies[stored[row]] = [stored[index] for index in found[:MAX_COPIES]]
        return copies

    def _sketch(self, database: sqlite3.Connection, seq: int, digest: int) -> Sketch:
        from fog_agent.shared.near_copies import sketch_of  # the daemon opens stores too, and does without numpy

        if known := self._sketches.get(digest):
            return known
        (content,) = database.execute("SELECT inputs FROM rows WHERE seq = ?", (seq,)).fetchone()
        return sketch_of(msgspec.msgpack.decode(content, type=tuple[InferTensor, ...]))


def _is_review_due(first_seq: int, last_seq: int, is_crowded: bool) -> bool:
    """Whether to look at all rows again after this block.

    The scenes with which a store begins show as such only once others have followed. So a young store is reviewed each
    time it has doubled, or has grown by a tenth while most of its rows are alike.
    """
    growth, max_rows = (1.1, MAX_REVIEWED_ROWS_IF_CROWDED) if is_crowded else (2, MAX_REVIEWED_ROWS)
    has_grown = int(math.log(first_seq, growth)) != int(math.log(last_seq + 1, growth))
    return has_grown and CONTEXT_ROWS < first_seq <= max_rows


def _place(
    placements: dict[int, Placement], sketches: dict[int, Sketch], sequence: list[int], sample: set[int]
) -> bool:
    """Place the inputs of the sequence that belong to streams, and return `Likeness.is_crowded`."""
    from fog_agent.shared.near_copies import Likeness

    is_crowded = False
    # Model versions with different inputs may have left rows of different shapes.
    for shape in {sketches[digest].cells.shape for digest in sequence}:
        digests = [digest for digest in placements if sketches[digest].cells.shape == shape]
        count = len(set(sequence).intersection(digests))
        sampled = [index for index, digest in enumerate(digests) if digest in sample]
        likeness = Likeness([sketches[digest] for digest in digests], count, sampled or list(range(len(digests))))
        place_streams([placements[digest] for digest in digests], likeness)
        is_crowded |= likeness.is_crowded
    return is_crowded


def _read_placement(database: sqlite3.Connection, digest: int) -> Placement:
    return Placement(*database.execute(f"{_SELECT_PLACEMENT} WHERE digest = ? LIMIT 1", (digest,)).fetchone()[1:])


def _save(database: sqlite3.Connection, placement: Placement, stored: tuple[object, ...]) -> None:
    digest, *shared, _ = astuple(placement)
    if tuple(shared) != stored[2:-1]:
        database.execute(
            f"UPDATE holdout SET ({_SHARED_COLUMNS}) = (?, ?, ?, ?, ?, ?) WHERE digest = ?", (*shared, digest)
        )
