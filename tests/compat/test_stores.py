"""The kinds of stored data that release 0.3.0 introduces are read without loss: queued events, recordings of sources,
the normal ranges of drift, and the results of `ridge`, `kmeans` and `detector`, also on a frozen base.
"""

import json
import lzma
import re
import tarfile

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace

import foglearn
from compat.record_fields import STORES, stored_fields
from compat.record_stores import (
    ACKNOWLEDGED_EVENTS,
    ARCHIVE,
    DETECTOR_ARCHIVE,
    DRIFT_WINDOWS,
    EVENTS,
    MODELS,
    READINGS,
    ROOM_BYTES,
    add_drift_windows,
)
from fog_agent.daemon.recording.store import RecordingStore
from fog_agent.daemon.recording.writers import TableWriter
from fog_agent.sources.base import Reading
from fog_agent.worker.events.disk_queue import DiskQueue
from fog_agent.worker.monitor.drift_references import DriftMonitor
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.export.source import export_source
from foglearn.answers.local_model import LocalModel
from foglearn.prediction import input_arrays
from support.answers import predict
from support.recordings import lost_fields

REMOVED_FIELDS = {
    # `journal_migrations` converts these.
    "journal/jobs.new_data_rules",
    "journal/jobs.legacy_rule_nodes[]",
    "journal/jobs.whole_energy",
    # An acceptance of drift no longer lapses.
    "journal/jobs.serving.drift_acceptances{}.version",
    # They described agents of earlier releases.
    "journal/jobs.serving.memory{}.has_old_agent",
    "journal/jobs.serving.rollout.tested_nodes{}.counts_copies",
    "journal/nodes.profile.oldest_peer",
    # Every gate waits for room, whether a user has chosen it or not.
    "journal/jobs.serving.rollout.has_chosen_gates",
    # The table's MAC tells the same.
    "node/assignment.new_data_rules",
}
OF_A_STEP = re.compile(
    r"fcddt/(front\.|message<|trunk\.(rows|heads|locals|graph|backwards|examples|loss|micro_batches|needs_whole_batch)\b"
    r"|trunk\.phase .*heads)|serve/"
)
"""What no checkpoint has held. Only the trunk of `fcddt` saved any, between two steps and without messages, and a
serving job has none.
"""


@pytest.fixture
def stored(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for file in (ARCHIVE, DETECTOR_ARCHIVE):
        with tarfile.open(file) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
            archive.extractall(tmp_path)
    return tmp_path


def test_recorded_events_that_wait_are_sent_in_order_before_a_new_one(stored):
    queue, sent = DiskQueue(stored / "events"), []
    queue.append([b"{}"])
    while events := queue.take(1):
        sent.append(events[0].payload)
        queue.remove(events[0])
    assert sent == [*EVENTS[ACKNOWLEDGED_EVENTS:], b"{}"]
    assert (queue.dropped, queue.problem) == (0, None)


def test_recordings_of_sources_lose_no_field_and_keep_their_budget(stored):
    files = [json.loads(file.read_text()) for file in sorted(stored.glob("recordings/*/*.json"))]
    store = RecordingStore(stored)
    assert len(files) == 4 and lost_fields(files, msgspec.to_builtins(store.recordings())) == []
    assert store.budgets()["pump"].epsilon == 8


def test_recordings_that_were_under_way_go_on_and_join_their_data_sets(stored):
    store, table = RecordingStore(stored), (stored / "recordings/pump/2/table.csv").read_text().splitlines()
    pump = store.read("pump", 2)
    writer = TableWriter(store.work_folder(pump), pump)
    writer.add(Reading(1.8e9, {"heat": 21.5}), ROOM_BYTES, 1.0)
    pump = writer.sync(pump)
    writer.close()
    for recording in (pump, store.read("belt", 2)):
        store.publish(replace(recording, ended=True))
    published = (store.dataset_folder("pump") / "2.csv").read_text().splitlines()
    assert published == [*table, "2027-01-15T08:00:00.000000Z,r2-2,heat,21.5"]
    assert pump.count == 2 * READINGS + 1
    assert len(list(store.dataset_folder("belt").glob("red/*.png"))) == 4


def test_recorded_normal_ranges_lose_no_field_and_tell_drift_from_healthy_rows(stored):
    record = json.loads((stored / "drift.json").read_text())["records"]["1"]
    monitor, rng = DriftMonitor(Drift(every_s=0), stored / "drift.json"), np.random.default_rng(0)
    assert record["ranges"] and lost_fields(record, msgspec.to_builtins(monitor._detectors[1].record)) == []
    assert (monitor.state(1).windows, monitor.state(1).accepted) == (DRIFT_WINDOWS, 1)
    monitor._rng.seed(0)
    add_drift_windows(monitor, 1, 0.0, rng)
    assert monitor.state(1).state != "drifting"
    add_drift_windows(monitor, 3, 5.0, rng)
    assert monitor.state(1).state == "drifting"


@pytest.mark.parametrize("name", MODELS)
def test_a_recorded_result_answers_as_its_release_did_whether_loaded_or_served(stored, name):
    file = stored / "results" / f"{name}.safetensors"
    with np.load(file.with_suffix(".npz")) as recorded:
        inputs, outputs = recorded["inputs"].astype(np.float32), recorded["outputs"]
    expected = pytest.approx(outputs, abs=1e-3 * np.abs(outputs).max())
    assert foglearn.load(file)(torch.tensor(inputs)).detach().numpy() == expected
    served = LocalModel.of_export(name, export_source(file.read_bytes()))
    assert predict(served, input_arrays(inputs, served.signature)).output == expected


def test_a_recorded_detector_finds_the_boxes_that_its_release_found(stored):
    """Only each photo's best box is compared, because rounding may decide about the weak ones."""
    folder = stored / "detector"
    recorded = json.loads((folder / "boxes.json").read_text())
    found = foglearn.load(folder / "shapes.safetensors")([folder / name for name in recorded])
    assert len(found) == 4
    for boxes, expected in zip(found, recorded.values(), strict=True):
        name, *values = expected[0]
        assert (boxes[0].name, list(boxes[0][1:])) == (name, pytest.approx(values, rel=0.01, abs=0.05))


def test_journals_and_checkpoints_have_every_field_that_a_release_could_store():
    """A field may go only with a new format and a conversion. Name it in REMOVED_FIELDS then."""
    files = STORES.glob("fields-*.txt.xz")
    recorded = {line for file in files for line in lzma.decompress(file.read_bytes()).decode().splitlines()}
    recorded = {line for line in recorded if not OF_A_STEP.match(line)}
    removed = {line for line in recorded if line.split()[0] in REMOVED_FIELDS}
    assert {line.split()[0] for line in removed} == REMOVED_FIELDS
    assert sorted(recorded - stored_fields()) == sorted(removed)
