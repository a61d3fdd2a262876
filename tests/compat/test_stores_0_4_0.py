"""What release 0.4.0 newly stores is read without loss (record_0_4_0.py): the journal and the registry of a fleet that
watches machines, a node's alarms, evidence, lessons and windows, recordings of format 2, and a frozen front.
"""

import json
import sqlite3
import tarfile
from contextlib import closing
from functools import partial

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from compat.record_0_4_0 import ARCHIVE, UNSAVED_EVENTS, answers_to, front_output, registry_of, served_model
from compat.record_fields import STORED_BESIDE
from compat.record_fleets import write_photos
from compat.record_stores import READINGS, ROOM_BYTES
from fog_agent.daemon.node.assignment_files import DIGEST_BYTES, AssignmentFiles
from fog_agent.daemon.recording.store import RecordingStore
from fog_agent.daemon.recording.writers import TableWriter
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.disk_id import ensure_disk_id
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.sources.base import Reading
from fog_agent.sources.opening import open_source
from fog_agent.worker.alarms.keeper import AlarmKeeper
from fog_agent.worker.events.blind_spots import KnownMachines
from fog_agent.worker.events.disk_queue import DiskQueue
from fog_common import config
from fog_common.files.store import load_file
from fog_common.wire.api.requests import ListAlarms, ListMachines, ListWatches
from fog_common.wire.data.recorded_tables import resolve_names
from fog_common.wire.serving.sources import SourceHealth
from fog_coordinator.registry.version_records import VersionRecord
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.shell.journal import Journal
from fog_learning.core.arrays import Arrays
from fog_learning.models.baseline import BASELINES_TENSOR
from fog_learning.models.photo_baseline import PHOTO_BASELINES_TENSOR
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferTensor, pack_texts
from fog_learning.sums.baseline.teaching.samples import is_caught
from fog_learning.sums.baseline.teaching.stored_inputs import unpack_inputs
from fog_learning.training.backends.baseline.photo_refit import PhotoRefitBackend
from fog_learning.training.backends.baseline.refit import RefitBackend
from fog_learning.validation.job_reader import job_from
from foglearn.answers.local_model import LocalModel
from support.operated import OperatedFleet
from support.recordings import lost_fields
from support.sensors import FakeSensor

MODELS = ("pump", "gate")


@pytest.fixture
def stored(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with tarfile.open(ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(tmp_path)
    return tmp_path


@pytest.fixture
def said(stored):
    """What the recorded fleet answered before it was stopped, and its node's configuration."""
    return json.loads((stored / "said.json").read_text())


@pytest.fixture
def journal(stored):
    with closing(Journal.in_folder(stored / "coordinator")) as opened:
        return opened.load(), opened.clock


def rows_of(file, query):
    with closing(sqlite3.connect(file)) as database:
        return database.execute(query).fetchall()


def lost_in(body, decode):
    """List what a record in JSON or msgpack loses if it is decoded and encoded again."""
    codec = msgspec.json if body.startswith(b"{") else msgspec.msgpack
    lost = lost_fields(codec.decode(body), codec.decode(codec.encode(decode(body))))
    return [place for place in lost if ".oldest_peer:" not in place]  # the protocol number has replaced it


def decoder_of(name):
    return msgspec.msgpack.Decoder(STORED_BESIDE[name]).decode


def rounded(value):
    """Allow for the rounding of another processor."""
    if isinstance(value, dict):
        return {key: rounded(each) for key, each in value.items()}
    if isinstance(value, list):
        return [*map(rounded, value)]
    return pytest.approx(value, rel=0.02, abs=1e-3) if isinstance(value, float) else value


def newest(versions, name):
    return max((each for each in versions.values() if each.name == name), key=lambda each: each.number)


def test_the_journal_loses_no_row_and_no_field(stored, journal):
    tables, _ = journal
    assert all(tables[name] for name in ("alarms", "machines", "watches", "losses", "notices", "versions"))
    for name, decode in {**DECODERS, "versions": msgspec.json.Decoder(VersionRecord).decode}.items():
        assert [(len(tables[name]),)] == rows_of(stored / "coordinator/journal.sqlite", f"SELECT count(*) FROM {name}")
        assert [(key, lost) for key, body in tables[name] if (lost := lost_in(body, decode))] == [], name


def test_a_coordinator_on_the_journal_has_the_verdicts_settings_silences_and_watches(stored, journal, said):
    tables, clock = journal
    world, (_, files) = OperatedFleet(0), registry_of(stored / "coordinator")
    world.coordinator.kill()
    world.kernel.now = clock + 1
    world.coordinator.rows, world.coordinator.files = {name: dict(rows) for name, rows in tables.items()}, files
    world.coordinator.boot()
    ask = world.coordinator.ask

    alarms = {each.number: each for each in ask(ListAlarms("all")).alarms}
    lasting = ("kind", "machine", "model", "verdict", "fault", "note", "effect", "acknowledged_by", "closed_by", "open")
    for alarm in said["alarms"]:
        assert {key: getattr(alarms[alarm["number"]], key) for key in lasting} == {key: alarm[key] for key in lasting}
    assert {(each.model, each.verdict, each.fault, each.effect) for each in alarms.values() if each.verdict} == {
        ("pump", "fault", "clog", "test"),
        ("pump", "normal", "", "learned"),
        ("gate", "fault", "stain", "test"),
        ("gate", "normal", "", "learned"),
    }
    listed = ask(ListMachines())
    machines = {each.machine.rpartition("/")[2]: each for each in listed.machines}
    assert (machines["pump-1"].threshold, machines["pump-1"].hold_s) == (1.5, 2.0)
    assert machines["pump-2"].learning and not machines["pump-1"].learning
    assert [(each.machine, each.note) for each in listed.silences] == [(machines["pump-2"].machine, "repair")]
    assert {each.model: each.state for each in ask(ListWatches()).watches} == {"pump": "learning", "gate": "watching"}
    (loss,) = (DECODERS["losses"](body) for _, body in tables["losses"])
    assert (loss.node, loss.recordings) == ("agent-2", ("summer",))


@pytest.mark.parametrize(
    ("name", "field", "expected"),
    [
        ("pump", "anomaly", [False, False, True]),
        ("gate", "anomaly", [False, False, True]),
        ("plates", "class", ["day", "evening", "unknown"]),
    ],
)
def test_each_version_answers_as_its_release_did_whether_served_or_exported_anew(stored, name, field, expected):
    versions, files = registry_of(stored / "coordinator")
    recorded = json.loads((stored / "examples/answers.json").read_text())
    assert versions.keys() == recorded.keys()
    assert [each[field] for each in recorded[newest(versions, name).ref]] == expected
    for version in (versions[f"{name}:1"], newest(versions, name)):
        anew = LocalModel.of_export(name, export_source(load_file(files, version.source), version.card, store=files))
        for model in (served_model(version, files), anew):
            answers = answers_to(model, stored / "examples")
            assert lost_fields(rounded(recorded[version.ref]), json.loads(json.dumps(answers))) == []


@pytest.mark.parametrize(
    ("name", "tensor", "kind"),
    [("pump", BASELINES_TENSOR, "baselines"), ("gate", PHOTO_BASELINES_TENSOR, "photo_baselines")],
)
def test_the_baselines_in_a_result_lose_no_field(stored, name, tensor, kind):
    versions, files = registry_of(stored / "coordinator")
    content = Arrays.decode(load_file(files, newest(versions, name).source))[tensor].tobytes()
    assert b"outcomes" in content and lost_in(content, decoder_of(f"result/{kind}")) == []


@pytest.mark.parametrize(
    "name",
    ["alarms/episodes", "alarms/evidence", "alarms/history", "lessons/entries", "lessons/samples", "lessons/periods"],
)
def test_the_stores_of_a_node_lose_no_field(stored, name):
    store, table = name.split("/")
    rows = rows_of(stored / f"agent-1/alarms/{store}.sqlite", f"SELECT body FROM {table}")
    assert rows and [lost for (body,) in rows for lost in lost_in(body, decoder_of(name))] == []


def test_a_node_keeps_its_clock_its_settings_its_assignments_and_the_id_of_its_disk(stored, journal):
    folder = stored / "agent-1"
    store, facts = AlarmStore(folder), dict(rows_of(folder / "alarms/alarms.sqlite", "SELECT * FROM facts"))
    assert [lost for name in ("clock", "policy") for lost in lost_in(facts[name], decoder_of(f"alarms/{name}"))] == []
    settings = store.fact("settings of pump", bytes)
    assert lost_in(settings, decoder_of("alarms/settings")) == []
    assert 1.5 in [each.threshold for each in decoder_of("alarms/settings")(settings).machines]

    tables = {each.job: each for each in AssignmentFiles(folder, "main", "agent-1").read().tables}
    for job in ("serve-pump", "serve-gate"):
        content = msgspec.msgpack.decode((folder / "assignments" / job).read_bytes()[DIGEST_BYTES:])["content"]
        assert lost_fields(content, msgspec.msgpack.decode(msgspec.msgpack.encode(tables[job]))) == []
    assert ensure_disk_id(folder) == DECODERS["nodes"](dict(journal[0]["nodes"])["agent-1",]).profile.disk_id


def test_a_node_shows_the_evidence_that_its_release_showed(stored, journal, said):
    store = AlarmStore(stored / "agent-1")
    keeper = AlarmKeeper("other", {}, (), store, LessonStore(stored / "agent-1"), store.fact("clock", AlarmClock), 0.0)
    records = {key[0]: DECODERS["alarms"](body) for key, body in journal[0]["alarms"]}
    for number, shown in said["evidence"].items():
        evidence = msgspec.to_builtins(keeper.evidence([*records[int(number)].episodes]))
        assert [photo["jpeg"] for photo in evidence["photos"]] == [photo["jpeg"] for photo in shown["photos"]]
        assert [*evidence["causes"]] == shown["causes"] and (shown["causes"] or shown["photos"])
        assert max(filter(None, evidence["scores"])) == max(filter(None, shown["scores"])) > 1
    assert len(said["evidence"]) == 4 and not keeper.problem


@pytest.mark.parametrize("name", MODELS)
def test_the_newest_version_catches_the_stored_fault_and_knows_the_stored_normal_alarm(stored, name):
    versions, files = registry_of(stored / "coordinator")
    model, caught = served_model(newest(versions, name), files), {}
    dtype = np.float64 if model.signature.windows else np.float32
    for machine in LessonStore(stored / "agent-1").machines(name):
        named = InferTensor("machine", "BYTES", (1,), pack_texts([machine.name_in(model.signature.baselines)]))
        for lesson in (each for each in machine.lessons if each.given):
            anomalies = []
            for kept in lesson.read().inputs:
                arrays = {key: each.astype(dtype) for key, each in unpack_inputs(kept.content).items()}
                inputs = [
                    array_tensor(each, arrays[each.name]) for each in model.signature.inputs if each.name in arrays
                ]
                anomalies += [
                    each["anomaly"] for each in flat_answers(model.signature, model.infer([*inputs, named])[1].outputs)
                ]
            caught[lesson.given.verdict] = is_caught(anomalies)
    assert caught == {"fault": True, "normal": False}


@pytest.mark.parametrize(("name", "backend_class"), [("pump", RefitBackend), ("gate", PhotoRefitBackend)])
def test_a_refit_of_the_first_version_learns_the_stored_period_and_verdicts(stored, journal, name, backend_class):
    versions, files = registry_of(stored / "coordinator")
    first, jobs = versions[f"{name}:1"], (DECODERS["jobs"](body) for _, body in journal[0]["jobs"])
    job = job_from(
        next(each.spec for each in jobs if each.id == name) | {"retrain": {"model": first.ref, "old_rows": 0.5}}
    )
    machines = partial(LessonStore(stored / "agent-1").machines, name)
    parent = str(files.path(first.source.digest))
    backend = backend_class(job, {"t": 0}, 1, parent=parent, machines=machines)
    backend.assign({"t": 0}, 1, first.card.inputs)
    refitted = [each[0] if isinstance(each, tuple) else each for each in backend._refitted]
    (taught,) = (each for each in refitted if each.teaching.outcomes)
    (data,) = (each for each in machines() if any(lesson.given for lesson in each.lessons))
    assert sorted(each.effect for each in taught.teaching.outcomes) == ["learned", "test"]
    assert (taught.teaching.finished_period, taught.teaching.count) == (data.recording.period.key, data.recording.count)
    assert (taught.coverage.rows if name == "pump" else taught.photos) > data.recording.count / 2


def test_a_sensor_goes_on_with_its_saved_windows_and_misses_its_machines(stored, said):
    folder = stored / "agent-1/jobs/serve-pump"
    node = config.convert({"node": "agent-1", **said["config"]}, AgentConfig)
    source = open_source("pump", node.sources["pump"], node.brokers, file=folder / "sources/pump")
    snapshot = source._store._stored.sensor
    assert lost_in(source._store._file.read()[4:], decoder_of("node/windows")) == []

    versions, _ = registry_of(stored / "coordinator")
    signature = newest(versions, "pump").exports["float32"].signature
    sensor, saved = FakeSensor(signature, "hall/{machine}", time="ts"), snapshot.machines["pump-1"]
    sensor.offset = saved.time - sensor.now
    sensor.state.resume(snapshot, sensor.now, saved.time)
    for step in range(1, signature.windows.step + 2):
        reading = dict.fromkeys(signature.features, 1.0) | {"ts": saved.time + step * signature.windows.period}
        sensor.send("hall/pump-1", reading, after_s=signature.windows.period)
    saved_rows = np.frombuffer(saved.rows).reshape(-1, len(saved.columns))
    assert sensor.inputs and saved_rows[-1].tolist() in np.transpose(sensor.inputs[0]).tolist()
    health = KnownMachines(folder / "machines-pump.json").added_to(SourceHealth(state="connecting"))
    assert sorted(health.machines) == ["pump-1", "pump-2"]


def test_a_folder_knows_the_photos_that_it_has_answered(stored, said):
    file, node = (
        stored / "agent-1/jobs/serve-gate/sources/gate",
        config.convert({"node": "n", **said["config"]}, AgentConfig),
    )
    log = open_source("gate", node.sources["gate"], {}, file=file)._log
    stamps = np.frombuffer(file.read_bytes(), np.int64, offset=24).tolist()
    photos = {f"{number}.png": (stamp, 0) for number, stamp in enumerate([*stamps, 1])}
    assert len(stamps) > 10 and log.missed(photos) == [f"{len(stamps)}.png"]


def test_recordings_of_format_2_lose_no_field_and_go_on(stored):
    files = [json.loads(file.read_text()) for file in sorted(stored.glob("recordings/hall/*.json"))]
    store = RecordingStore(stored)
    assert [each["format"] for each in files] == [2, 2]
    assert lost_fields(files, msgspec.to_builtins(store.recordings())) == []
    recording, table = store.read("hall", 2), (stored / "recordings/hall/2/table.csv").read_text().splitlines()
    writer = TableWriter(store.work_folder(recording), recording)
    writer.add(Reading(1.8e9, {"heat": 21.5}, "saw"), ROOM_BYTES, 1.0)
    continued = writer.sync(recording)
    writer.close()
    store.publish(replace(continued, ended=True))
    published = sorted(store.dataset_folder("hall").glob("*.csv"))
    assert published[1].read_text().splitlines() == [*table, "2027-01-15T08:00:00.000000Z,r2-3 saw,heat,21.5"]
    assert (continued.count, continued.machines, continued.steps) == (
        2 * READINGS + 1,
        recording.machines,
        recording.steps,
    )
    assert resolve_names(["values.0.v"], published[:1]) == {"values.0.v": "heat"}


def test_events_that_a_full_disk_has_lost_are_counted(stored):
    assert DiskQueue(stored / "events").dropped == UNSAVED_EVENTS


def test_a_frozen_front_sends_what_it_sent_in_its_release(stored, monkeypatch):
    write_photos(stored)
    monkeypatch.setenv("FOGLEARN_DATA", str(stored))
    with np.load(stored / "front.npz") as recorded:
        expected = {name: pytest.approx(recorded[name], abs=1e-3) for name in recorded}
    assert expected and front_output(json.loads((stored / "front.json").read_text())) == expected
