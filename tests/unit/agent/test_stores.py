"""What a node's SQLite stores keep of a person's work, and what happens when one of them is damaged."""

from __future__ import annotations

import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from threading import Barrier

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.daemon.node.alarm_files import RETRY_S, AlarmFiles
from fog_agent.daemon.node.damaged_stores import KEEP_DAYS, check_damaged_stores
from fog_agent.shared import alarm_store
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.alarm_store import AlarmStore, keys_to_erase
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.databases import SetAside, StoreError, transaction
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.shared.policy import Policy
from fog_common.errors import FogError
from fog_common.wire.serving.verdicts import GivenVerdict
from support.watched_fleet import Pumps, open_service

DAY_S = 86_400
SCHEMA = ("CREATE TABLE notes (name TEXT PRIMARY KEY, number INT, body BLOB)",)


def alarm_on_disk(folder):
    """Let a pump raise an alarm, and return the key of its episode."""
    pumps = Pumps("a")
    service = open_service(folder, pumps, lambda update: None, 1.0)
    pumps.scores["a"] = 3.0
    for now in range(2, 12):
        pumps.answer(now)
        service.step(now)
    (episode,) = AlarmStore(folder).unsent()
    return episode.key


def judge(folder, key, verdict):
    lessons = LessonStore(folder)
    given = GivenVerdict(alarm=1, model="m", episodes=(key,), verdict=verdict, since=0.0, at=20.0, user="anna")
    lessons.save([(replace(lessons.entry(key), key=given.key, given=given), lessons.sample(key))])
    return given.key


def run_daemon(folder, now, evidence_days=30, rounds=1):
    files = AlarmFiles("node-1", folder, AlarmPolicy(evidence_days), "boot", now, now)
    for number in range(rounds):
        files.save_if_due(now + number * RETRY_S)
        files.wait(60)
    return files


@pytest.mark.parametrize(
    ("verdicts", "evidence_days", "has_sample", "has_evidence"),
    [
        (["fault"], 30, True, True),
        (["normal"], 30, True, False),
        (["expected"], 30, True, False),
        (["fault", None], 30, False, False),
        (["fault"], 0, False, False),
    ],
)
def test_what_a_person_has_judged_does_not_expire(tmp_path, verdicts, evidence_days, has_sample, has_evidence):
    run_daemon(tmp_path, 1)
    key = alarm_on_disk(tmp_path)
    for verdict in verdicts:
        verdict_key = judge(tmp_path, key, verdict)
    run_daemon(tmp_path, 3650 * DAY_S, evidence_days)
    assert bool(LessonStore(tmp_path).sample(verdict_key)) == has_sample and not LessonStore(tmp_path).sample(key)
    assert bool(AlarmStore(tmp_path).evidence(key, object)) == has_evidence


@pytest.mark.parametrize(
    ("sizes", "erased"),
    [
        ({"new": 30, "old": 30, "normal": 30, "fault": 30}, "old"),
        ({"new": 30, "old": 30, "normal": 50, "fault": 50}, "new old"),
        ({"new": 20, "old": 20, "normal": 50, "fault": 50}, "old"),
        ({"new": 20, "old": 20, "normal": 60, "fault": 60}, "normal"),
    ],
)
def test_in_a_full_table_what_nobody_has_judged_goes_first_but_keeps_some_room(monkeypatch, sizes, erased):
    monkeypatch.setattr(alarm_store, "MAX_TABLE_BYTES", 100)
    rows = [(key, 1.0, size) for key, size in sizes.items()]
    assert keys_to_erase(rows, {"normal": 1, "fault": 2}, 0.0) == [(key,) for key in erased.split()]


@pytest.fixture
def file(tmp_path):
    with transaction(path := tmp_path / "notes.sqlite", SCHEMA, 1, "notes") as database:
        rows = ((f"note {number}", number, msgspec.msgpack.encode(["text"] * 20)) for number in range(200))
        database.executemany("INSERT INTO notes VALUES (?, ?, ?)", rows)
    return path


def read_notes(file, **keys):
    with transaction(file, SCHEMA, 1, "notes", **keys) as database:
        rows = database.execute("SELECT name, number, body FROM notes")
        return [(name.upper(), number + 1, msgspec.msgpack.decode(body)) for name, number, body in rows]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: bytes(4096) + data[4096:],
        lambda data: data[:4096] + bytes(8192) + data[12288:],
        lambda data: data[:-512] + bytes(512),
        lambda data: data[:8192],
        lambda data: data.replace(b"\xa4text", b"\xc1text"),
        lambda data: data.replace(b"note 7", b"\xffote 7"),
    ],
    ids=["header", "pages", "sector", "cut off", "value", "text"],
)
def test_a_damaged_store_is_set_aside_whole_and_a_new_one_begins(file, damage):
    file.write_bytes(damaged := damage(file.read_bytes()))
    with pytest.raises(SetAside):
        read_notes(file)
    assert read_notes(file) == [] and file.with_suffix(".damaged").read_bytes() == damaged


def test_of_many_callers_that_meet_the_damage_none_sets_the_new_file_aside(file):
    file.write_bytes(damaged := b"x" * 5000)
    barrier = Barrier(8)

    def add_note(number):
        barrier.wait()
        while True:
            with suppress(SetAside), transaction(file, SCHEMA, 1, "notes") as database:
                return database.execute("INSERT INTO notes VALUES (?, 0, x'00')", (str(number),)).rowcount

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(add_note, range(8))) == 8
    assert len(read_notes(file)) == 8 and file.with_suffix(".damaged").read_bytes() == damaged


def test_a_store_that_is_locked_full_misused_or_newer_is_not_damaged(file):
    with closing(sqlite3.connect(file, isolation_level=None)) as other:
        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(StoreError, match="locked"):
            read_notes(file, timeout_s=0)
    for statement, problem in (("('new', 0, zeroblob(99999))", "full"), ("('note 1', 0, x'00')", "UNIQUE")):
        with pytest.raises(StoreError, match=problem), transaction(file, SCHEMA, 1, "notes") as database:  # noqa: PT012
            database.execute("PRAGMA max_page_count = 1")
            database.execute(f"INSERT INTO notes VALUES {statement}")
    assert len(read_notes(file)) == 200
    with closing(sqlite3.connect(file)) as other:
        other.execute("PRAGMA user_version = 2")
    file.write_bytes(newer := file.read_bytes()[:4096].ljust(file.stat().st_size, b"\0"))
    with pytest.raises(FogError, match="format version 2"):
        read_notes(file)
    assert file.read_bytes() == newer and not file.with_suffix(".damaged").exists()


def damaged_stores(folder):
    stores = AlarmStore(folder), LessonStore(folder), CaptureStore(folder, "washers")
    for store in stores:
        store.file.parent.mkdir(exist_ok=True)
        store.file.write_bytes(b"readings" * 600)
    with pytest.raises(SetAside):
        stores[2].rows()
    assert not run_daemon(folder, 1, rounds=2).problem
    return stores


def copy_sizes(folder):
    return [copy.stat().st_size for copy in sorted(folder.glob("*/*.damaged"))]


def test_the_operator_is_told_for_a_week_what_was_lost(tmp_path):
    assert check_damaged_stores(tmp_path, Policy(), time.time()) is None
    alarms, _, _ = damaged_stores(tmp_path)
    warning = check_damaged_stores(tmp_path, Policy(), time.time() + (KEEP_DAYS - 1) * DAY_S)
    assert all(words in warning for words in ("confirmed faults", "curves", "labels of washers")) and len(warning) < 500
    assert copy_sizes(tmp_path) == [4800] * 3 and alarms.fact("policy", AlarmPolicy) == AlarmPolicy(30)
    assert check_damaged_stores(tmp_path, Policy(), time.time() + KEEP_DAYS * DAY_S + 1) is None
    assert copy_sizes(tmp_path) == []


@pytest.mark.parametrize("way", ["erase", "policy"])
def test_a_damaged_copy_keeps_nothing_that_its_owner_wants_gone(tmp_path, way):
    alarms, lessons, captured = damaged_stores(tmp_path)
    policy = Policy(alarms=AlarmPolicy(0), capture=CapturePolicy(max_days=1)) if way == "policy" else Policy()
    if way == "erase":
        for erase in (alarms.erase_evidence, lessons.erase, captured.erase):
            erase(["some-key"])
    assert check_damaged_stores(tmp_path, policy, time.time() + 2 * DAY_S) and copy_sizes(tmp_path) == [0] * 3
    captured.erase_all()
    assert copy_sizes(tmp_path) == [0] * 2
