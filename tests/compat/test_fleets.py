"""Recorded fleets of earlier format versions, killed in the middle of a job.

Everything that they stored must be read without loss, and the job must resume from its round and finish.
If today's rules may divide its rows differently, it must deliver the model of that round instead.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing, contextmanager
from functools import partial
from unittest.mock import ANY
from urllib.request import urlopen

import msgspec
import pytest
import torch
from msgspec.msgpack import decode, encode

import fog_learning
from compat.record_fleets import JOBS, NODES, SERVED, V3_OF_0_3_0, agent_options
from e2e.conftest import PATIENCE_S, Fleet
from fog_agent.daemon.node import traffic_file
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.shared import hardware_probes
from fog_agent.shared.state_files import read_state
from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_agent.worker.hosting import migrate_checkpoint, program_of
from fog_common.files.folder import FolderFileStore
from fog_common.privacy.ledger import FolderLedgerStore, epsilon_spent
from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.checkpoints.record import MethodCodec
from fog_common.runtime.machine import Peer, Restored
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ReadLoops
from fog_coordinator.registry.version_records import VersionRecord
from fog_coordinator.restart.journal_migrations import OLD_DATA_RULES_REASON
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.shell.journal import Journal
from fog_learning.core.arrays import Arrays
from fog_learning.core.registry import METHODS
from fog_learning.validation.job_reader import job_from
from fog_testkit.fleets.engines import wait_until
from fogctl import app
from foglearn.files import fetch_into
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import full_status, wait_until_serving
from support.broker import require_program
from support.postgresql import postgresql_url
from support.recordings import (
    ENDED,
    KILLED,
    Recording,
    describe_difference,
    lost_fields,
    max_weight_difference,
    models_of,
    without_unused_fields,
)

__all__ = ["postgresql_url"]

ALL = [(version, name) for version, jobs in JOBS.items() for name in jobs]
ONLY_LIVE = [(2, "sealed"), (3, "loop"), (V3_OF_0_3_0, "loop")]
"""The simulator has neither real certificates nor captured rows."""
LIVE = [(1, "fedavg"), *ONLY_LIVE]
UNREPEATABLE = {"async-buffered", "network-aware", "dp", "kmeans"}
"""Even two undisturbed runs of these differ: timing decides which updates meet in a buffer and which rows move, and
noise is secret. The remaining rounds of `kmeans` have guarded sums, which its recorded end had not.
"""
STOPPED = [
    *((version, name) for version in (1, 2) for name in ("fedavg-table", "fedavg-local")),
    *((3, name) for name in ("learner", "strategy", "pretrained", "dp", "loop")),
]
"""These began under the data rules of release 0.2, with files or code of their own."""
RESUMABLE = [(version, name) for version, name in ALL if name != "fedavg-local"]
"""The rules divide the rows of these alike, so the checkpoints of a stopped one can be tested too (`resumable`)."""
MOVED = {
    "jobs": (".top:", ".rewind:", ".rewind_view:", ".unfit:", ".link:", "['ended'].energy_by."),
    "rounds": (".bytes:", ".joules:"),
}
"""Fields of the journal of version 1 that fog_coordinator.restart.journal_migrations accounts for."""
CONVERTED = (".oldest_peer:", ".new_data_rules:", ".whole_energy:")
"""Those of any version."""


@pytest.fixture
def recording(tmp_path, version, name, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    return Recording(version, name, tmp_path)


@pytest.fixture
def resumable(recording):
    if (recording.version, recording.name) in STOPPED:
        recording.change_stored_job(new_data_rules=True)


def test_every_training_method_is_recorded():
    training = {name for name in METHODS if "train" in METHODS[name].sections}
    assert training - {job["method"]["name"] for jobs in JOBS.values() for job in jobs.values()} == set()
    assert {job["method"]["name"] for job in JOBS[1].values()} == {"fedavg", "centralized", "fcddt", "fog", "gossip"}


def plain(body):
    """Decode a row of the journal. Most tables hold msgpack, and some JSON."""
    return json.loads(body) if body.startswith(b"{") else decode(body)


@pytest.mark.parametrize(("version", "name"), ALL)
def test_recorded_journals_and_checkpoints_lose_no_field(recording):
    assert_journal_loses_no_field(recording)
    assert_checkpoints_lose_no_field(recording)


def assert_journal_loses_no_field(recording):
    with closing(sqlite3.connect(recording.folder / "coordinator" / "journal.sqlite")) as database:
        names = [name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        stored = {
            name: database.execute(f"SELECT * FROM {name}").fetchall()
            for name in names
            if name not in ("meta", "lease")
        }
    tables, readers = recording.journal[0], {**DECODERS, "versions": msgspec.json.Decoder(VersionRecord).decode}
    assert stored["jobs"] and stored["rounds"]
    for table, rows in stored.items():
        for *key, body in rows:
            now = dict(tables[table])[tuple(key)]
            if table not in readers:
                assert now == body
                continue
            moved = CONVERTED + (MOVED.get(table, ()) if recording.version == 1 else ())
            if (recording.version, recording.name) in STOPPED and (table, key) == ("jobs", [recording.killed]):
                moved += ("].stop:", "].view:")
            written = (msgspec.json.encode if body.startswith(b"{") else encode)(readers[table](now))
            places = lost_fields(plain(body), plain(written), f"{table}{key}")
            assert [place for place in places if not any(field in place for field in moved)] == []


def assert_checkpoints_lose_no_field(recording):
    job = job_from(recording.job(recording.killed).worker_spec)
    codec = MethodCodec(program_of(job))
    assert recording.checkpoints
    for path, stored in recording.checkpoints.items():
        assert lost_fields(decode(path.read_bytes()), {"wake_at": None, **decode(encode(stored))}, path.name) == []
        record = migrate_checkpoint(job, codec, stored)
        assert record.digests() <= stored.digests()
        for part, typed in (
            (record.machine, codec.decode_machine),
            (record.pending_commands, codec.decode_pending_commands),
            (record.spool, codec.decode_spool),
        ):
            assert (
                lost_fields(
                    without_unused_fields(decode(part), typed(record)),
                    decode(encode(typed(record))),
                    f"{record.task} {path.name}",
                )
                == []
            )
        if recording.version == 1:
            history = decode(stored.machine).get("history", [])
            closed = [
                *ClosedRounds(MemoryBlobs(), record.rounds).all_unacknowledged(),
                *(codec.decode_machine(record).round_log.rated.values() if history else ()),
            ]
            assert [(each.round, each.numbers) for each in closed] == [
                (each["round"], each["numbers"]) for each in history
            ]


@pytest.mark.parametrize(("version", "name"), [(1, "fog-d2d"), (2, "fog-d2d")])
def test_a_root_waits_for_a_cluster_head_that_starts_after_it(recording):
    job = job_from(recording.job(KILLED).worker_spec)
    codec = MethodCodec(program_of(job))
    stored = max(
        (record for record in recording.checkpoints.values() if record.task == "server"),
        key=lambda record: record.label,
    )
    root = codec.decode_machine(migrate_checkpoint(job, codec, stored))
    roster = (
        Peer("server", "server", -1, "cloud-1", "", ""),
        Peer("trainer-2", "trainer", 2, "agent-3", "", "", parent="server"),
    )
    root.step(Restored(stored.label, roster), stored.job_now)
    assert root.waiting(stored.job_now).who == ("aggregator-1-1", "trainer-2")


@pytest.mark.parametrize(("version", "name"), LIVE)
def test_recorded_state_files_of_agents_lose_no_field(recording):
    for node in recording.nodes():
        folder = recording.folder / node
        stored = {path.name: json.loads(path.read_text()) for path in folder.glob("*.json")}
        if recording.version not in (1, 2):
            stored = {name: file["content"] for name, file in stored.items()}
        with closing(StateDir(folder)) as state:
            opened = {
                "incarnations.json": state.read_incarnations(),
                "submitted.json": state.submission_times,
                "speed.json": hardware_probes.saved_speed(folder),
                "traffic.json": read_state(folder / traffic_file.FILE_NAME, traffic_file._StoredTraffic),
            }
            opened["ports.json"] = {
                job: {"port": state.port_for(job, 0, ()), "configured": 0} for job in stored.get("ports.json", ())
            }
        assert stored["incarnations.json"][recording.killed] > 0
        assert lost_fields(stored, msgspec.to_builtins(opened), node) == []


def assert_resumed(recording, reference, job, status, models):
    assert (status["state"], status["why"]) == ("finished", ""), (status["line"], status["problems"], status["waits"])
    assert [row["round"] for row in status["history"]] == list(range(1, job.rounds + 1))
    last_row = recording.ended_status["history"][-1]
    if recording.name == "kmeans":  # only its last round is evaluated
        assert 0.5 < status["history"][-1]["threshold"] / last_row["threshold"] < 2
    else:
        metrics = last_row.keys() & {"loss", "accuracy"}
        assert metrics and all(metrics <= row.keys() for row in status["history"][1:])
    root = max(
        (record for record in recording.checkpoints.values() if record.task == job.root),
        key=lambda record: record.label,
    )
    before_the_kill = [row["round"] for row in status["history"] if row["wall_s"] <= root.job_now]
    assert 2 <= root.label < job.rounds and len(before_the_kill) >= root.label - 1, "the job began again"
    undisturbed = recording.models(recording.job(ENDED))
    assert models and models.keys() == undisturbed.keys()
    if recording.name not in UNREPEATABLE:
        compare = partial(describe_difference, models)
        assert not reference.confirm(compare(undisturbed), recording.path, job.id, compare, job.spec)


def assert_same_status(recording, status):
    """Three metrics of version 1 are corrected: the last row of a history has the job's totals, where it lagged by a
    heartbeat; the measured cost of a step leaves out that row, which now holds the job's ending; an ended task shows
    its last round instead of 0.
    """
    recorded = {key: value for key, value in recording.ended_status.items() if key != "now"}
    if recording.version == 1:
        recorded["history"] = [{**row, "joules": pytest.approx(row["joules"])} for row in recorded["history"]]
        recorded["history"][-1] |= {
            "bytes": recorded["bytes"]["total"],
            "joules": pytest.approx(recorded["energy_j"]["value"]),
        }
        recorded["energy_j"] = {**recorded["energy_j"], "value": pytest.approx(recorded["energy_j"]["value"])}
        recorded["tasks"] = [{**task, "round": recorded["rounds"]} for task in recorded["tasks"]]
        recorded["plan"] = recorded["plan"] and {
            **recorded["plan"],
            "measured": dict.fromkeys(recorded["plan"]["measured"], ANY),
            "error": ANY,
        }
    if (moved := recorded.get("rows_moved")) and moved["planned"]:  # `sum` rounds less from Python 3.12 on
        recorded["rows_moved"] = moved | {
            "planned": {key: pytest.approx(cost) for key, cost in moved["planned"].items()}
        }
    assert lost_fields(recorded, status) == []


@pytest.mark.usefixtures("resumable")
@pytest.mark.parametrize(("version", "name"), [each for each in RESUMABLE if each not in ONLY_LIVE])
def test_a_recorded_job_resumes_and_finishes_in_a_simulated_fleet(recording, reference, monkeypatch):
    # Version 1 stored no scale, so its jobs measure it again. Only an exact one leads to the recorded end.
    monkeypatch.setattr("fog_learning.data.moments.rounded_moments", lambda mean, variance, *_: (mean, variance))
    job, world = recording.job(KILLED), recording.simulation()
    assert world.coordinator.core.unreadable_rows == ()
    assert_same_status(recording, reply_to_json(full_status(world.coordinator, ENDED)))
    world.run(KILLED, 600.0)
    models = models_of(
        world.coordinator.core.job_table[KILLED].job, world.coordinator.results.get(KILLED), world.coordinator.files
    )
    assert_resumed(recording, reference, job, reply_to_json(full_status(world.coordinator, KILLED)), models)
    if recording.name == "dp":
        for node in NODES[1:]:
            before, after = (
                FolderLedgerStore(recording.folder / node).read("table"),
                world.nodes[node].disk.ledgers.read("table"),
            )
            job_entries = [entry for entry in after if entry.job == before[-1].job]
            assert len(after) > len(before) and 2.99 < epsilon_spent(job_entries, 1e-5) <= 3, (
                "the job has spent its ε once, across the kill"
            )


@pytest.mark.parametrize(
    ("version", "name", "fields"),
    [
        *((*each, {}) for each in STOPPED if each not in ONLY_LIVE),
        (2, "fedavg-local", {"state": "paused", "paused_at": 1.0}),
        (V3_OF_0_3_0, "dp", {"legacy_rule_nodes": ["agent-1"]}),
    ],
)
def test_a_job_with_the_old_data_rules_delivers_the_model_of_its_latest_checkpoint(recording, fields):
    recording.change_stored_job(**fields)
    world = recording.simulation()
    status = world.run(KILLED, 600.0)
    assert (status["state"], status["why"]) == ("finished", OLD_DATA_RULES_REASON)
    job = job_from(recording.job(KILLED).worker_spec)
    codec = MethodCodec(program_of(job))
    path, stored = max(
        (each for each in recording.checkpoints.items() if each[1].task == "server" and each[0].suffix == ".save"),
        key=lambda each: each[1].label,
    )
    assert status["round"] == stored.label < status["rounds"]
    store = CheckpointStore(recording.folder / path.relative_to(recording.folder).parts[0], KILLED)
    store.load()
    saved = Arrays.decode(store.read(codec.decode_machine(migrate_checkpoint(job, codec, stored)).weights.digest))
    delivered = Arrays.decode(world.coordinator.results[KILLED])
    assert delivered and all((saved[name] == delivered[name]).all() for name in delivered)


@pytest.mark.parametrize(("version", "name"), [(3, "loop")])
def test_the_old_data_rules_stop_neither_a_serving_job_nor_one_that_has_not_begun(recording):
    recording.change_stored_job(state="queued", started_at=None)
    assert [recording.job(job).stop_reason for job in (recording.killed, "serving")] == ["", ""]


@pytest.mark.parametrize(("version", "name"), [(3, "backup")])
def test_a_total_of_version_1_that_a_later_release_has_marked_stays_the_jobs_energy(recording):
    energy = {"server/modelled/idle": 5.0, "trainer/modelled/compute": 2.0}
    recording.change_stored_job(state="cancelled", whole_energy=True, energy_j={"modelled": 7.0}, energy_by=energy)
    assert recording.job(KILLED).energy().value == 7.0


@pytest.mark.parametrize(("version", "name"), [(3, "fog-compressed"), (3, "fog-auto")])
def test_the_recorded_trees_have_cluster_heads_and_the_compressed_one_is_of_format_4(recording):
    assert {record.format for record in recording.checkpoints.values()} == {
        4 if recording.name == "fog-compressed" else 3
    }
    assert "aggregator" in {task["role"] for task in recording.ended_status["tasks"]}


@pytest.mark.parametrize(
    ("version", "name"), [(1, name) for name in ("fedavg", "centralized", "fcddt", "fog", "gossip")]
)
def test_a_job_of_version_1_that_is_cancelled_at_once_leaves_its_model(recording):
    world = recording.simulation()
    world.kernel.run(world.kernel.now + 10, lambda: all(node.online for node in world.coordinator.core.node_table))
    assert not world.coordinator.request("job.cancel", job=KILLED, keep=True).exit_code
    status = world.run(KILLED, 600.0)
    assert status["state"] == "cancelled" and 2 <= status["round"] < status["rounds"]
    assert max_weight_difference(world.coordinator.results[KILLED], recording.models(recording.job(ENDED))[None]) > 0


@pytest.mark.usefixtures("resumable")
@pytest.mark.parametrize(
    ("version", "name"), [each if each in LIVE else pytest.param(*each, marks=pytest.mark.slow) for each in RESUMABLE]
)
def test_a_recorded_job_resumes_and_finishes_in_a_live_fleet(recording, reference):
    """A sealed fleet gets a new CA and new keys, and its serving job answers again. A loop completes its cycle."""
    sealed = recording.name == "sealed"
    with live_fleet(recording) as (fleet, client):
        fleet.finished(
            client, recording.killed, 5 * PATIENCE_S
        )  # on a busy machine, four workers are slow to import transformers
        status = reply_to_json(full_status(client, recording.killed))
        assert_same_status(recording, reply_to_json(full_status(client, ENDED)))
        assert status["sealed"] == sealed
        address = ["--broker", f"{fleet.broker_config.host}:{fleet.broker_config.port}"]
        if (recording.version, recording.name) == (1, "fedavg"):
            assert app.run(["job", "result", KILLED, "--out", str(recording.folder / "out"), *address]) == 0
            assert fog_learning.load(recording.folder / "out" / f"{KILLED}.safetensors")(
                torch.zeros(3, 1, 8, 8)
            ).shape == (3, 10)
        if sealed:
            (server,) = wait_until_serving(client, "serving", lambda text: None, PATIENCE_S).serving.nodes
            row = {"name": "input", "datatype": "FP32", "shape": [1, 1, 8, 8], "data": [0.0] * 64}
            with urlopen(
                f"{server.url}/v2/models/{ENDED}/infer", json.dumps({"inputs": [row]}).encode(), PATIENCE_S
            ) as reply:
                answer = json.load(reply)
            assert (answer["model_version"], answer["outputs"][0]["shape"]) == ("1", [1, 10])
        if recording.name == "loop":
            assert_cycle_ends(client, recording.killed)
    del recording.journal
    job = recording.job(recording.killed)
    assert_resumed(recording, reference, job, status, recording.models(job))


def assert_cycle_ends(client, job):
    """The gate can promote the new version only on the labelled rows that the nodes had captured."""
    wait_until(
        lambda: client.ask(ReadLoops(SERVED)).loops[0].cycles[0].ended_at, "the end of the cycle", 5 * PATIENCE_S
    )
    (loop,) = client.ask(ReadLoops(SERVED)).loops
    assert [(cycle.job, cycle.phase) for cycle in loop.cycles] == [(job, "promoted")], loop.cycles[0].outcome


@contextmanager
def live_fleet(recording, **coordinator_options):
    """Start real processes on the recorded folders, configured as the recorded ones were. Yields the fleet and a
    client.
    """
    require_program("mosquitto", find_mosquitto())
    long_timeouts = {
        "return_s": 600,
        "move_after_s": 600,
    }  # on a busy machine no round may close without a node that starts late
    options = {"sealed": recording.name == "sealed", "coordinator_options": long_timeouts | coordinator_options}
    trust = {"policy": recording.trusting_policy()} if recording.project() else {}
    with (
        Fleet(recording.folder, len(NODES) - 1, broker="mosquitto", start_agents=False, **options) as fleet,
        fleet.client(PATIENCE_S) as client,
    ):
        for node in NODES:
            fleet.start_agent(node, **agent_options(recording.name, node, recording.folder), **trust)
        yield fleet, client


@pytest.mark.slow
@pytest.mark.parametrize(("version", "name"), [(3, "postgresql")])
def test_a_recorded_job_resumes_and_finishes_with_its_journal_in_postgresql(recording, reference, postgresql_url):
    """The coordinator has an empty folder, as a standby does, so all comes from the database and the shared store."""
    import psycopg  # only the extra `cluster` has it

    with psycopg.connect(postgresql_url) as database:
        database.execute((recording.folder / "journal.sql").read_text())
        database.execute("UPDATE lease SET until = now()")  # this machine's clock may be behind that of the recording
    with closing(Journal(postgresql_url)) as journal:
        assert lost_fields(journal.load(), recording.journal[0]) == []
    state = recording.folder / "standby"
    shared = {"journal": postgresql_url, "store": {"url": str(recording.folder / "store")}, "state_dir": str(state)}
    with live_fleet(recording, **shared) as (fleet, client):
        fleet.finished(client, KILLED)
        status = reply_to_json(full_status(client, KILLED))
        assert_same_status(recording, reply_to_json(full_status(client, ENDED)))
        results = FolderFileStore(recording.folder / "fetched")
        for digest in (recording.ended_status["digest"], status["digest"]):
            fetch_into(client, digest, results)
    assert_resumed(
        recording, reference, recording.job(KILLED), status, {None: results.path(status["digest"]).read_bytes()}
    )
