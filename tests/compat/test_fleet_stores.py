"""What release 0.2.0 stores besides its journal and checkpoints is read without loss: privacy ledgers, task logs,
captured rows, drift references, assignments and backups.
"""

from __future__ import annotations

import json
import sqlite3
import tarfile
from contextlib import closing

import msgspec
import numpy as np
import pytest
from msgspec.msgpack import decode, encode

from compat.record_fleets import CAPTURED_ROWS, NODES, SERVED
from fog_agent.daemon.node.assignment_files import DIGEST_BYTES, JOB_ENDS_FILE, TERM_FILE, AssignmentFiles
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.captured_rows import Feedback
from fog_agent.worker.checkpoint_store import LogFolder
from fog_agent.worker.monitor.drift_references import DriftMonitor
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import FolderLedgerStore
from fog_coordinator.shell.restore import restore
from fog_learning.job.drift_settings import Drift
from fog_learning.privacy.guard import _SavedTraining
from fog_learning.protocols.secure.ops import member
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.training.backends.pretrained_features import FeatureCache
from fog_learning.training.captured import read_captured
from support.recordings import KILLED, Recording, lost_fields

SERVERS = ("agent-1", "agent-2")


def rows_of(file, query):
    with closing(sqlite3.connect(file)) as database:
        database.row_factory = sqlite3.Row
        return [dict(row) for row in database.execute(query)]


@pytest.fixture
def loop(tmp_path):
    return Recording(3, "loop", tmp_path)


@pytest.mark.parametrize("node", NODES[1:])
def test_a_recorded_privacy_ledger_loses_no_field(tmp_path, node):
    ledgers = FolderLedgerStore(Recording(3, "dp", tmp_path).folder / node)
    _header, *stored = map(json.loads, (tmp_path / node / "ledgers/table.jsonl").read_text().splitlines())
    assert lost_fields(stored, msgspec.to_builtins(ledgers.read("table"))) == []
    (state,) = ledgers.states({"table": PrivacyBudget(epsilon=8)})
    assert state.jobs == 2 and 3 < state.epsilon_spent < 6, "one job has spent its ε of 3, and the other a part of it"


def test_recorded_results_of_private_trainings_lose_no_field(tmp_path):
    logs = [LogFolder(path) for path in Recording(3, "dp", tmp_path).folder.glob(f"*/jobs/{KILLED}/logs/*-dp")]
    entries = [log.read(number) for log in logs for number in log.entry_numbers()]
    assert len(entries) >= len(NODES[1:])
    for content in entries:
        assert lost_fields(decode(content), decode(encode(decode(content, type=_SavedTraining)))) == []


def test_recorded_secrets_of_secure_aggregation_lose_no_field(tmp_path):
    logs = [LogFolder(path) for path in Recording(3, "secure", tmp_path).folder.glob(f"agent-*/jobs/{KILLED}/logs/*")]
    assert len(logs) == len(NODES[1:])
    for log in logs:
        stored = log.read(max(number for number in log.entry_numbers() if number % 2 == 0))
        assert lost_fields(decode(stored), decode(encode(member.load_state(log)))) == []
    assert any(member.load_state(log).held_shares and member.load_masked_update(log) for log in logs), (
        "a member has masked its update"
    )


@pytest.mark.parametrize("node", SERVERS)
def test_recorded_captured_rows_lose_no_field(loop, node):
    store = CaptureStore(loop.folder / node, SERVED)
    (facts,), stored = (
        rows_of(loop.folder / node / "captured" / f"{SERVED}.sqlite", query)
        for query in ("SELECT * FROM facts", "SELECT * FROM rows")
    )
    rows, inputs = {row.key: row for row in store.rows()}, store.inputs(row["key"] for row in stored)
    assert len(stored) == 2 * CAPTURED_ROWS
    for row in stored:
        opened = {
            **msgspec.to_builtins(rows[row["key"]]),
            "inputs": decode(encode(inputs[row["key"]])),
            "seq": row["seq"],
            "form": facts["form"],
        }
        assert lost_fields({**row, "inputs": decode(row["inputs"])}, opened) == []
    assert lost_fields(json.loads(facts["signature"]), msgspec.to_builtins(store.signature())) == []
    state = store.state(1)
    assert (state.rows, state.labelled, state.labels_total) == (2 * CAPTURED_ROWS, CAPTURED_ROWS, CAPTURED_ROWS)


def test_a_recorded_capture_store_accepts_new_rows_and_labels(loop):
    """Writing uses the columns and tables that reading does not. A new row must also join the old ones, which a changed
    `form` would hide.
    """
    store = CaptureStore(loop.folder / "agent-1", SERVED)
    old = store.rows("unlabelled")[0]
    new = msgspec.structs.replace(old, key="new", id="new", row=None)
    store.add([(new, store.inputs([old.key])[old.key])], store.signature(), CapturePolicy(max_days=36_500))
    assert store.erase([old.key]) == 1
    outcomes = store.add_labels([Feedback(id="new", label="worn"), Feedback(id=old.id, row=old.row, label="worn")])
    assert [each.result for each in outcomes] == ["accepted", "expired"]
    assert store.state(1).labelled == CAPTURED_ROWS + 1


def test_a_recorded_training_snapshot_matches_the_captured_rows(loop):
    store = CaptureStore(loop.folder / "agent-1", SERVED)
    rows = store.rows("training")[::-1]
    inputs = store.inputs(row.key for row in rows)
    (x,), y = read_captured(str(store.training_snapshot_path(loop.killed)))
    np.testing.assert_array_equal(x, np.concatenate([tensor_array(inputs[row.key][0]) for row in rows]))
    assert [store.signature().classes[number] for number in y] == [row.label for row in rows]


@pytest.mark.parametrize("node", SERVERS)
def test_a_recorded_drift_reference_loses_no_field(loop, node):
    file = loop.folder / node / "jobs/serving/drift.json"
    watch, stored = DriftMonitor(Drift(), file), json.loads(file.read_text())["records"]
    assert stored["1"]["edges"] and stored["1"]["reference"]
    assert (
        lost_fields(
            stored,
            {str(version): msgspec.to_builtins(detector.record) for version, detector in watch._detectors.items()},
        )
        == []
    )
    assert watch.state(1).windows == 2
    detector, rng = watch._detectors[1], np.random.default_rng(0)
    name, histogram = next(iter(stored["1"]["edges"])), stored["1"]["reference"]
    detector.add({name: rng.normal(size=3000)})
    assert sum(detector.record.reference[name]) == sum(histogram[name]) + 3000
    detector.add({name: rng.normal(5, size=1500)})
    assert (watch.state(1).windows, watch.state(1).state) == (11, "drifting")


@pytest.mark.parametrize("name", ["loop", "strategy", "pretrained"])
def test_recorded_assignments_of_agents_lose_no_field(tmp_path, name):
    recording = Recording(3, name, tmp_path)
    for node in recording.nodes():
        stored = {
            path.name: decode(path.read_bytes()[DIGEST_BYTES:])["content"]
            for path in (tmp_path / node / "assignments").iterdir()
        }
        read = AssignmentFiles(tmp_path / node, "main", node).read()
        assert recording.killed in stored
        assert (
            lost_fields(
                stored,
                decode(
                    encode(
                        {
                            JOB_ENDS_FILE: read.job_ends,
                            TERM_FILE: read.term,
                            **{table.job: table for table in read.tables},
                        }
                    )
                ),
                node,
            )
            == []
        )


def test_a_recorded_feature_cache_returns_every_stored_value(tmp_path):
    file = Recording(3, "pretrained", tmp_path).folder / "agent-1/features.sqlite"
    stored = {row["key"]: row["value"] for row in rows_of(file, "SELECT * FROM features")}
    assert stored and FeatureCache(file).get(list(stored)) == stored


def test_a_recorded_backup_is_restored_byte_for_byte(tmp_path):
    file = Recording(3, "backup", tmp_path).folder / "backup.tgz"
    manifest = restore(file, tmp_path / "state", tmp_path / "config")
    with tarfile.open(file) as archive:
        stored = {each.name: archive.extractfile(each).read() for each in archive if not each.isdir()}
    assert lost_fields(json.loads(stored.pop("backup.json")), msgspec.to_builtins(manifest)) == []
    assert {"state/journal.sqlite", "state/results/ended.safetensors", "config/coordinator.yaml"} <= stored.keys()
    assert {name: (tmp_path / name).read_bytes() for name in stored} == stored
