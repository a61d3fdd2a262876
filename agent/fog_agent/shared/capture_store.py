"""Stores the captured requests of one served model, and their labels, in a SQLite file of bounded size.

Examples that get no label expire. Each call opens the file for one transaction, so the serving worker, a trainer, the
daemon and `fog-agent capture` need no other lock. The file has these tables:

- `rows` holds one captured example per row. `key` is its own unique name. It came from the client `device`, as example
  number `row` of the request `id`, at the Unix time `at`. `use` says why it was kept: "random", "held_out" (random, and
  drawn by its hash) or "unsure" (the model's confidence was low). `form` is a digest of the inputs in the signature
  of the model version that answered.
- `facts` has a single row, with the newest signature and its `form`, the limits, and the number of labels ever stored.
- `gone` holds tombstones of erased rows, so that a late label can be answered with "expired".
- `holdout` says which rows train and which are held out, once copies and streams are allowed for (holdout_table.py).
"""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from fog_agent.shared import holdout_table
from fog_agent.shared.capture_config import CapturePolicy, store_file, stored_models
from fog_agent.shared.captured_rows import CapturedRow, Feedback, LabelOutcome, request_and_row, short_id
from fog_agent.shared.databases import StoreError, transaction
from fog_agent.shared.holdout_stretches import is_drawn
from fog_agent.shared.state_files import empty_set_aside
from fog_common.errors import FogError
from fog_common.system.sqlite_size import used_bytes
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.monitoring import MAX_ACCURACY_ROWS, MAX_COMPARED_ROWS, CaptureState
from fog_learning.data.labels import label_for_model, normalise_label
from fog_learning.data.requests.served_columns import format_names
from fog_learning.serving.inference.messages import InferTensor, InferTensors

STORE_FORMAT: Final = 1
MIN_FREE_DISK_BYTES: Final = 50_000_000
"""The disk space that capturing leaves free for checkpoints, models and labels."""
MAX_SCANNED_ROWS: Final = 10_000
"""The accuracy looks at no more of the newest labelled rows, however many of them are copies."""
MAX_LABELS_OF_COPIES: Final = 25
"""The first so many labels that the copies of an input have got decide its class."""
MAX_LABELLED_SHARE: Final = 0.75
"""The share of a full store above which labelled rows are evicted too, so that new rows always find room."""
TOMBSTONES_PER_MB: Final = 500
"""How many ids of erased rows are remembered for each MB of the store."""
_SCHEMA: Final = (
    "CREATE TABLE facts (signature BLOB, form TEXT, max_days REAL, max_mb INT, labels_total INT)",
    "INSERT INTO facts VALUES (NULL, '', 0, 0, 0)",
    "CREATE TABLE rows (seq INTEGER PRIMARY KEY, key TEXT UNIQUE, at REAL, device TEXT, id TEXT, row INT, "
    "version INT, answer TEXT, confidence REAL, use TEXT, label TEXT, form TEXT, inputs BLOB)",
    "CREATE INDEX by_id ON rows (id, device, row)",
    "CREATE INDEX labelled ON rows (form, seq, use, version, answer, label) WHERE label IS NOT NULL",
    "CREATE TABLE gone (key TEXT UNIQUE, device TEXT, id TEXT, row INT)",
    "CREATE INDEX gone_by_id ON gone (id)",
    (
        "CREATE TRIGGER remember AFTER DELETE ON rows BEGIN INSERT INTO gone VALUES (old.key, old.device, "
        "old.id, old.row); END"
    ),
)
_HAS_CURRENT_INPUTS: Final = "form = (SELECT form FROM facts)"
"""Excludes the rows that were captured for a model version with different inputs."""
_IS_LABELLED: Final = f"label IS NOT NULL AND {_HAS_CURRENT_INPUTS}"
_MATCHES_ID: Final = "key = :id OR (id = :id AND device = :device AND (row IS :row OR (row IS NULL AND :row = 0)))"
"""Finds an example by its key or its request. The only example of a request has no `row`, and also matches 0."""
_IS_VOTE: Final = "side = 'held_out' AND label_order IS NOT NULL"
_NEEDS_LABEL: Final = (
    "side != 'unused' "
    "AND NOT EXISTS (SELECT 1 FROM holdout AS copy WHERE copy.digest = holdout.digest AND label_order IS NOT NULL) "
    "AND NOT (side = 'held_out' AND EXISTS "
    f"(SELECT 1 FROM holdout AS near WHERE near.stretch = holdout.stretch AND {_IS_VOTE}))"
)
_SELECTIONS: Final = {
    "all": "1",
    "unlabelled": f"label IS NULL AND {_HAS_CURRENT_INPUTS} AND {_NEEDS_LABEL}",
    "held_out": f"{_IS_LABELLED} AND side = 'held_out'",
    "training": f"{_IS_LABELLED} AND side = 'training'",
}

_ROW_COLUMNS: Final = ", ".join(CapturedRow.__struct_fields__)
_PRESENT_USE: Final = "CASE WHEN side != 'training' THEN side WHEN use = 'held_out' THEN 'random' ELSE use END"
_PRESENT_COLUMNS: Final = ", ".join(_PRESENT_USE if name == "use" else name for name in CapturedRow.__struct_fields__)
_Result = TypeVar("_Result")


class CaptureStore:
    """The captured rows of one model.

    Every method may raise StoreError, or FormatError if a later release wrote the file.
    """

    def __init__(self, state_dir: Path, model: str) -> None:
        self.state_dir = state_dir
        self.model = model
        self.file = store_file(state_dir, model)
        self._placer = holdout_table.BlockPlacer()
        self._counted: dict[str, tuple[object, Any]] = {}
        """The results of the queries over labelled rows, each with the state of the store for which it holds."""

    def add(
        self, rows: Sequence[tuple[CapturedRow, InferTensors]], signature: Signature, policy: CapturePolicy
    ) -> None:
        """Store rows, and evict the oldest if the store grows too large."""
        if shutil.disk_usage(self.state_dir).free < MIN_FREE_DISK_BYTES:
            raise StoreError(f"its disk has less than {MIN_FREE_DISK_BYTES // 10**6} MB free; make room")
        # `units` describes the values of an image or sound input, such as "pixels from 0 to 255".
        units = (signature.declared_input.units,) if signature.declared_input else ()
        input_digest = blake3(msgspec.json.encode((signature.inputs, signature.features, *units))).hexdigest(8)
        with self._open(create=True) as database:
            metadata = (msgspec.json.encode(signature), input_digest, policy.max_days, policy.max_mb)
            database.execute("UPDATE facts SET signature = ?, form = ?, max_days = ?, max_mb = ?", metadata)
            holdout_table.enter_rows_of_earlier_releases(database)
            for row, inputs in rows:
                content = msgspec.msgpack.encode(inputs)
                if len(content) > policy.max_mb * 100_000:
                    raise StoreError(
                        f"one example has {len(content) / 1e6:.2g} MB, over a tenth of the store; "
                        "raise policy.capture.max_mb"
                    )
                digest = holdout_table.digest_of(content)
                is_held_out = row.use == "random" and is_drawn(digest)
                stored_row = replace(row, use="held_out") if is_held_out else row
                values = (*msgspec.structs.astuple(stored_row), input_digest, content)
                placeholders = ", ".join("?" * len(values))
                insert = f"INSERT INTO rows ({_ROW_COLUMNS}, form, inputs) VALUES ({placeholders})"
                seq = database.execute(insert, values).lastrowid or 0
                holdout_table.enter(database, seq, digest, row.use, row.label is not None)
                if used_bytes(database) > policy.max_mb * 1_000_000:
                    _evict_oldest(database, policy.max_mb * 1_000_000)

    def release_ids(self, ids: Mapping[str, Sequence[str]]) -> None:
        """Detach these request ids, given by device, from their rows.

        New requests have reused the ids, and their labels must not be applied to the old rows.
        """
        with self._open() as database:
            for device, request_ids in ids.items():
                values = (device, msgspec.json.encode(request_ids).decode())
                database.execute(
                    "UPDATE rows SET id = NULL WHERE device = ? AND id IN (SELECT value FROM json_each(?))", values
                )

    def add_labels(self, feedback: Iterable[Feedback], sender: str = "") -> list[LabelOutcome]:
        """Durably store the valid labels, and return an outcome for each. `sender` is the device that sent them."""
        with self._open() as database:
            signature = _read_signature(database)
            classes = signature.classes if signature else ()
            class_by_spelling = {normalise_label(name).casefold(): name for name in classes}
            class_by_spelling |= {name: name for name in classes}
            return [_apply_label(database, item, sender, classes, class_by_spelling) for item in feedback]

    def signature(self) -> Signature | None:
        """Return the signature of the model version that answered the newest row, or None if there has been none."""
        with self._open() as database:
            return _read_signature(database)

    def rows(self, selection: str = "all", limit: int = -1) -> list[CapturedRow]:
        """Return up to `limit` rows, newest first, or all of them if it is negative.

        `selection` is "all" or "unlabelled", or else "held_out" or "training", which both select only labelled rows.
        "unlabelled" leaves out the rows whose label would neither train nor count.
        """
        with self._open_placed(every_row=selection in ("all", "unlabelled")) as database:
            cursor = database.execute(
                f"SELECT {_PRESENT_COLUMNS} FROM rows CROSS JOIN holdout USING (seq) WHERE {_SELECTIONS[selection]} "
                "ORDER BY seq DESC LIMIT ?",
                (limit,),
            )
            return [CapturedRow(*row) for row in cursor]

    def rows_to_show(self, limit: int, skipped: Iterable[str], only_mistakes: bool = False) -> list[CapturedRow]:
        """Return the newest rows that need a label, or else those whose label differs from the model's answer.

        The keys in `skipped` are left out. So is a row that would need no label once the rows before it and the skipped
        ones had theirs, and a mistake that is the copy of another.
        """
        selection = f"{_IS_LABELLED} AND answer != label" if only_mistakes else _SELECTIONS["unlabelled"]
        rows: list[CapturedRow] = []
        with self._open_placed(every_row=True) as database:
            covered = database.execute(
                "SELECT digest, stretch, side FROM rows CROSS JOIN holdout USING (seq) "
                "WHERE key IN (SELECT value FROM json_each(?))",
                (msgspec.json.encode(list(skipped)).decode(),),
            ).fetchall()
            digests = {digest for digest, _, _ in covered}
            stretches = {stretch for _, stretch, side in covered if side == "held_out"}
            cursor = database.execute(
                f"SELECT digest, stretch, side, {_PRESENT_COLUMNS} FROM rows CROSS JOIN holdout USING (seq) "
                f"WHERE {selection} ORDER BY seq DESC"
            )
            with closing(cursor):
                for digest, stretch, side, *fields in cursor:
                    if len(rows) == limit:
                        break
                    is_one_vote = side == "held_out" and not only_mistakes
                    if digest not in digests and not (is_one_vote and stretch in stretches):
                        rows.append(CapturedRow(*fields))
                        digests.add(digest)
                        if is_one_vote:
                            stretches.add(stretch)
        return rows

    def held_out_labels(self) -> Mapping[str, str]:
        """Return the labels of the newest independent held-out examples, by the key of a row.

        Of an input's copies, and of a stretch of a stream, only the row that was labelled first is an example. So
        later rows do not change its vote.
        """
        with self._open_placed() as database:
            return self._count_once(database, _held_out_labels)

    def inputs(self, keys: Iterable[str]) -> dict[str, InferTensors]:
        """Return the input tensors, by key, of those rows that still exist."""
        with self._open() as database:
            rows = (
                row for key in keys for row in database.execute("SELECT key, inputs FROM rows WHERE key = ?", (key,))
            )
            return {key: msgspec.msgpack.decode(content, type=tuple[InferTensor, ...]) for key, content in rows}

    def state(self, version: int) -> CaptureState:
        """Return the store's counts, and the accuracy of model `version` on the newest labelled rows.

        The accuracy and `held_out` count copies and near copies once. Rows that were captured because the model was
        unsure are left out of both, since they are the harder ones.
        """
        with self._open_placed() as database:
            (row_count,) = database.execute("SELECT count(*) FROM rows").fetchone()
            labelled_state = self._count_once(database, _labelled_state, version)
            return replace(labelled_state, rows=row_count, size_bytes=used_bytes(database) if row_count else 0)

    def expire(self) -> None:
        """Erase the unlabelled rows that are too old, as every call does."""
        with self._open():
            pass

    def erase(self, ids: Sequence[str]) -> int:
        """Erase the rows with these keys or request ids, and return their number.

        If there were any, all training snapshots are deleted too.
        """
        with self._open() as database:
            count = sum(
                database.execute("DELETE FROM rows WHERE key = :id OR id = :id", {"id": short_id(key_or_id)}).rowcount
                for key_or_id in ids
            )
            empty_set_aside(self.file)
            if count:
                holdout_table.rename_after_erasing(database)
                for snapshot in self._training_snapshots():
                    snapshot.unlink()
            return count

    def erase_all(self) -> None:
        """Delete the store and its training snapshots without reading them, so that this works on a damaged store."""
        try:
            damaged = self.file.with_suffix(".damaged")
            for file in (*self.file.parent.glob(f"{self.file.name}*"), damaged, *self._training_snapshots()):
                file.unlink(missing_ok=True)
        except OSError as error:
            raise StoreError(f"{error.filename} cannot be deleted: {error.strerror}") from None

    def training_snapshot_path(self, job: str) -> Path:
        """Return where a job keeps its copy of the training rows, its training snapshot."""
        return self.state_dir / "jobs" / job / f"captured-{self.model}.npz"

    def _training_snapshots(self) -> list[Path]:
        return list(self.state_dir.glob(f"jobs/*/{self.training_snapshot_path('').name}*"))

    def _count_once(self, database: sqlite3.Connection, query: Callable[..., _Result], *arguments: int) -> _Result:
        """Run a query over the labelled rows, unless none of them has changed since its last run."""
        revision = database.execute("SELECT revision, form FROM holdout_revision, facts").fetchone(), arguments
        counted = self._counted.get(query.__name__)
        if counted is None or counted[0] != revision:
            counted = self._counted[query.__name__] = revision, query(database, *arguments)
        result: _Result = counted[1]
        return result

    @contextmanager
    def _open_placed(self, every_row: bool = False) -> Iterator[sqlite3.Connection]:
        """Open the store once its labelled rows have their sides, or else every row.

        Other rows wait until they fill a block, which is cheaper. Each block has a transaction of its own, so that a
        large store of an earlier release does not lock others out.
        """
        is_placing = False
        while True:
            with self._open() as database:
                holdout_table.enter_rows_of_earlier_releases(database)
                is_placing = is_placing or holdout_table.is_placing_due(database, every_row)
                if not (is_placing and self._placer.place_next_block(database)):
                    yield database
                    return

    @contextmanager
    def _open(self, create: bool = False) -> Iterator[sqlite3.Connection]:
        """Open the store for one transaction, and erase expired rows. A missing file reads as an empty store."""
        contents = f"the captured rows of {self.model}"
        with transaction(self.file, _SCHEMA, STORE_FORMAT, contents, create=create, timeout_s=30) as database:
            holdout_table.create_if_missing(database)
            database.execute("CREATE INDEX IF NOT EXISTS unlabelled_by_age ON rows (at) WHERE label IS NULL")
            database.execute(
                "DELETE FROM rows WHERE label IS NULL AND at < ? - 86400 * (SELECT max_days FROM facts)", (time.time(),)
            )
            yield database


def expire_stores(state_dir: Path) -> list[str]:
    """Erase expired rows in all stores, since rows also age while their model is not served. Return what has failed."""
    problems = []
    for model in stored_models(state_dir):
        try:
            CaptureStore(state_dir, model).expire()
        except FogError as error:
            problems.append(str(error))
    return problems


def _read_signature(database: sqlite3.Connection) -> Signature | None:
    (content,) = database.execute("SELECT signature FROM facts").fetchone()
    return None if content is None else msgspec.json.decode(content, type=Signature)


def _votes_query(database: sqlite3.Connection) -> str:
    # Looking up each row's form would double the cost, so it is only done if the store has several.
    current_rows = f"seq IN (SELECT seq FROM rows WHERE {_IS_LABELLED})"
    has_other_inputs = database.execute(
        "SELECT 1 FROM rows WHERE label IS NOT NULL AND form < (SELECT form FROM facts) "
        "UNION ALL SELECT 1 FROM rows WHERE label IS NOT NULL AND form > (SELECT form FROM facts) LIMIT 1"
    ).fetchone()
    return (
        "SELECT seq, digest, min(label_order) FROM holdout INDEXED BY holdout_votes "
        f"WHERE {_IS_VOTE} AND {current_rows if has_other_inputs else 1} GROUP BY stretch"
    )


def _held_out_labels(database: sqlite3.Connection) -> dict[str, str]:
    votes = database.execute(
        f"SELECT key, digest FROM ({_votes_query(database)} ORDER BY seq DESC LIMIT ?) CROSS JOIN rows USING (seq)",
        (MAX_COMPARED_ROWS,),
    )
    return {key: _agreed_label(database, digest) for key, digest in votes}


def _agreed_label(database: sqlite3.Connection, digest: int) -> str:
    """Return the label that most copies of an input have. In a tie it is the one that was given first."""
    labels = database.execute(
        "SELECT label FROM holdout CROSS JOIN rows USING (seq) WHERE digest = ? AND label_order IS NOT NULL "
        "ORDER BY label_order, seq LIMIT ?",
        (digest, MAX_LABELS_OF_COPIES),
    )
    return str(Counter(label for (label,) in labels).most_common(1)[0][0])


def _labelled_state(database: sqlite3.Connection, version: int) -> CaptureState:
    labelled, labels_total = database.execute(
        f"SELECT (SELECT count(*) FROM rows WHERE {_IS_LABELLED}), labels_total FROM facts"
    ).fetchone()
    (held_out,) = database.execute(f"SELECT count(*) FROM ({_votes_query(database)})").fetchone()
    newest_rows = database.execute(
        f"SELECT stretch, digest, answer FROM rows CROSS JOIN holdout USING (seq) WHERE {_IS_LABELLED} "
        "AND use != 'unsure' AND version = ? ORDER BY seq DESC LIMIT ?",
        (version, MAX_SCANNED_ROWS),
    )
    is_correct: dict[int, bool] = {}
    with closing(newest_rows):
        for stretch, digest, answer in newest_rows:
            if stretch not in is_correct:
                is_correct[stretch] = answer == _agreed_label(database, digest)
            if len(is_correct) == MAX_ACCURACY_ROWS:
                break
    accuracy = sum(is_correct.values()) / len(is_correct) if is_correct else None
    return CaptureState(
        labelled=labelled, held_out=held_out, labels_total=labels_total, judged=len(is_correct), accuracy=accuracy
    )


def _evict_oldest(database: sqlite3.Connection, max_bytes: int) -> None:
    """Delete the oldest rows, about 1 % at a time, until the store fits into `max_bytes`."""
    while True:
        database.execute(
            "DELETE FROM gone WHERE rowid <= (SELECT max(rowid) FROM gone) - ? * (SELECT max_mb FROM facts)",
            (TOMBSTONES_PER_MB,),
        )
        if used_bytes(database) <= max_bytes:
            return
        row_count, labelled_count = database.execute(
            "SELECT (SELECT count(*) FROM rows), count(*) FROM rows WHERE label IS NOT NULL"
        ).fetchone()
        oldest_query = "SELECT seq FROM rows WHERE (label IS NOT NULL) = ? ORDER BY seq LIMIT ?"
        evict_labelled = labelled_count > MAX_LABELLED_SHARE * row_count
        deleted = database.execute(
            f"DELETE FROM rows WHERE seq IN ({oldest_query})", (evict_labelled, 1 + row_count // 100)
        )
        if not deleted.rowcount:
            return


def _apply_label(
    database: sqlite3.Connection,
    feedback: Feedback,
    sender: str,
    classes: Sequence[str],
    class_by_spelling: Mapping[str, str],
) -> LabelOutcome:
    outcome = partial(LabelOutcome.of, feedback)
    spelling = str(feedback.label)
    normalised = label_for_model(normalise_label(spelling).casefold(), class_by_spelling)
    label = class_by_spelling.get(spelling) or class_by_spelling.get(normalised)
    if classes and label is None:
        return outcome(
            "unknown_class",
            f"the model has no class {spelling[:80]!r}, only {format_names(classes)}",
        )
    request_id, row = request_and_row(str(feedback.id))
    if row is None:
        row = feedback.row
    query_params = {
        "id": short_id(request_id),  # a long id is stored as its hash
        "row": row,
        "device": sender if feedback.device is None else feedback.device,
    }
    matched_row = database.execute(f"SELECT seq, label FROM rows WHERE {_MATCHES_ID}", query_params).fetchone()
    if matched_row is None:
        if database.execute(f"SELECT 1 FROM gone WHERE {_MATCHES_ID}", query_params).fetchone():
            return outcome(
                "expired",
                "this example has left the store; label sooner, or raise max_days or max_mb of policy.capture",
            )
        if (
            row is None
            and database.execute("SELECT 1 FROM rows WHERE id = :id AND device = :device", query_params).fetchone()
        ):
            return outcome("unknown_id", "this request had several examples; say which one with `row`, counted from 0")
        return outcome(
            "unknown_id",
            "this node has captured no such example; it keeps only some (policy.capture.rows_per_minute)",
        )
    seq, previous_label = matched_row
    if previous_label == label:
        return outcome("repeated")
    if previous_label is not None and not feedback.replace:
        return outcome("conflict", f"this example has the label {previous_label!r} already; `replace` corrects it")
    database.execute("UPDATE rows SET label = ? WHERE seq = ?", (label, seq))
    database.execute("UPDATE facts SET labels_total = labels_total + 1")
    return outcome("accepted")
