"""`fog-coordinator backup` and `restore` on folders."""

import io
import os
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sql

from fog_coordinator.shell import app, backup
from fog_coordinator.shell.journal import Journal
from fog_coordinator.state.effects import JournalRow

DIGEST = "a" * 64
BACKUP = "backup fleet.tgz --config etc/coordinator.yaml --state-dir state"
RESTORE = "restore fleet.tgz --config-dir new/etc --state-dir new/state"


@pytest.fixture(autouse=True)
def journal(tmp_path, monkeypatch):
    """Open, as that of a running coordinator, with its rows still in the write-ahead log."""
    monkeypatch.chdir(tmp_path)
    for folder in ("etc", "state/files", "state/results"):
        Path(folder).mkdir(parents=True)
    Path("etc/coordinator.yaml").write_text("broker: {username: coordinator, password_file: secret}")
    Path("etc/secret").write_text("word")
    Path("etc/other").write_text("text")
    Path("state/files", DIGEST).write_bytes(bytes(range(256)) * 400)
    Path("state/files", f"{DIGEST}.part").touch()
    os.link(f"state/files/{DIGEST}", "state/results/a.safetensors")
    with closing(Journal.in_folder(Path("state"))) as journal:
        journal.write((JournalRow("jobs", ("a",), b"job"), JournalRow("rounds", ("a", 1), b"round")), 5.0)
        yield journal


@pytest.fixture
def run(capsys):
    def run(line, code=0):
        ended, captured = app._run(line.split()), capsys.readouterr()
        assert ended == code, captured
        return captured.out + captured.err

    return run


def restored_files():
    return {str(path.relative_to("new")) for path in Path("new").rglob("*") if path.is_file()} - {
        "state/coordinator.lock"
    }


def restored_tables():
    with closing(Journal.in_folder(Path("new/state"))) as journal:
        return journal.load()


def test_restore_brings_back_the_state_and_the_files_that_the_configuration_names(run, journal):
    run(BACKUP)
    run(RESTORE)
    assert Path("fleet.tgz").stat().st_mode & 0o777 == 0o600
    assert restored_files() == {
        "etc/coordinator.yaml",
        "etc/secret",
        "state/journal.sqlite",
        f"state/files/{DIGEST}",
        "state/results/a.safetensors",
    }
    assert (
        Path("new/state/results/a.safetensors").samefile(f"new/state/files/{DIGEST}")
        and restored_tables() == journal.load()
    )


def test_the_services_folders_are_the_default_and_keep_their_links(run, monkeypatch):
    monkeypatch.setattr(app, "SERVICE_CONFIG", Path("etc/coordinator.yaml"))
    monkeypatch.setattr(app, "SERVICE_STATE", Path("state"))
    Path("etc/mosquitto.conf").touch()
    Path("etc/agent.yaml").symlink_to("other")
    run("backup fleet.tgz")
    run(RESTORE)
    assert os.readlink("new/etc/agent.yaml") == "other" and Path("new/etc/agent.yaml").read_text() == "text"


def test_a_key_in_another_folder_is_kept_and_named(run, tmp_path):
    Path("etc/secret").rename("secret")
    Path("etc/coordinator.yaml").write_text(f"broker: {{username: coordinator, password_file: {tmp_path}/secret}}")
    run(BACKUP)
    assert f"copy new/etc/elsewhere/broker.password_file to {tmp_path}/secret" in run(RESTORE)
    assert Path("new/etc/elsewhere/broker.password_file").read_text() == "word"


def test_a_commit_during_the_backup_is_left_out_entirely(run, journal):
    before = journal.load()

    def commit(connection, cursor, statement, *rest):
        if statement.startswith("SELECT rounds"):
            journal.write((JournalRow("jobs", ("b",), b"job"), JournalRow("rounds", ("b", 1), b"round")), 6.0)

    sql.event.listen(sql.Engine, "before_cursor_execute", commit)
    try:
        run(BACKUP)
    finally:
        sql.event.remove(sql.Engine, "before_cursor_execute", commit)
    run(RESTORE)
    assert restored_tables() == before != journal.load()


def test_a_backup_starts_again_if_a_job_is_removed_meanwhile(run, journal, monkeypatch):
    def pack(*arguments, real=backup._write_archive):
        journal.write((JournalRow("jobs", ("a",), None),), 6.0)
        Path("state/results/a.safetensors").unlink(missing_ok=True)
        real(*arguments)

    monkeypatch.setattr(backup, "_write_archive", pack)
    run(BACKUP)
    run(RESTORE)
    assert restored_tables()["jobs"] == []


def test_backup_and_restore_overwrite_nothing(run):
    run(BACKUP)
    assert "exists already" in run(BACKUP, 2)
    Path("new/etc").mkdir(parents=True)
    Path("new/etc/secret").write_text("newer")
    assert "new/etc/secret differs" in run(RESTORE, 4) and restored_files() == {"etc/secret"}
    with app._lock_folder(Path("new/state")):
        assert "in use" in run(f"{RESTORE} --state-only", 4)
    run(f"{RESTORE} --state-only")
    assert "holds a journal already" in run(RESTORE, 4) and Path("new/etc/secret").read_text() == "newer"


def test_a_damaged_file_restores_nothing(run):
    run(BACKUP)
    intact = Path("fleet.tgz").read_bytes()
    flipped = [intact[:at] + bytes([intact[at] ^ 255]) + intact[at + 1 :] for at in (100, len(intact) - 6)]
    for content in (b"", b"text", intact[:-4], intact[: len(intact) // 2], *flipped):
        Path("fleet.tgz").write_bytes(content)
        assert "nothing was restored" in run(RESTORE, 2) and restored_files() == set()


@pytest.mark.parametrize(
    ("name", "link"), [("state/../../x", ""), ("x", ""), ("config/up", ".."), ("config/up", "../..")]
)
def test_an_archive_member_that_escapes_its_folder_is_refused(run, name, link):
    run(BACKUP)
    member = tarfile.TarInfo(name)
    member.type, member.linkname = tarfile.SYMTYPE if link else tarfile.REGTYPE, link
    with tarfile.open(Path("fleet.tgz").rename("good.tgz")) as good, tarfile.open("fleet.tgz", "w:gz") as bad:
        for each in good.getmembers():
            bad.addfile(each, good.extractfile(each))
        bad.addfile(member, io.BytesIO())
    assert name in run(RESTORE, 2) and restored_files() == set()


def test_a_backup_of_a_newer_format_is_refused_with_its_version(run):
    Path("backup.json").write_text('{"format": 2}')
    with tarfile.open("fleet.tgz", "w:gz") as archive:
        archive.add("backup.json")
    assert "format version 2" in run(RESTORE, 2)
