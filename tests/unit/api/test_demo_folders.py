"""The folders of `fogctl demo`: the user's own data, and the state that it keeps."""

from __future__ import annotations

import json
import socket
import time
from contextlib import closing
from pathlib import Path

import msgspec
import numpy as np
import pytest

from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.captured_rows import CapturedRow, Feedback
from fog_common import config
from fog_common.errors import ConfigError
from fog_coordinator.alarms import records
from fog_coordinator.shell.journal import Journal
from fog_coordinator.state.effects import JournalRow
from fog_learning.serving.inference.arrays import array_tensor
from fogctl.commands.demo import _clear_up
from foglearn.demo.own_data import node_count_of, parse_data_options, share_among
from foglearn.demo.state_folder import EarlierDemo, open_state_folder
from support.serving import SIGNATURE

NODES = ["agent-1", "agent-2", "agent-3", "agent-4"]


def folder_with(folder: Path, **counts: int) -> Path:
    for kind, count in counts.items():
        (folder / kind).mkdir(parents=True)
        for number in range(count):
            (folder / kind / f"{number:03}.JPG").touch()
    return folder


def test_each_photo_goes_to_one_node_and_every_node_gets_enough_of_each_class(tmp_path: Path):
    photos = folder_with(tmp_path / "photos", good=100, rusty=61)
    (photos / "good" / "Thumbs.db").touch()
    shares = share_among(NODES, photos, tmp_path / "links")
    assert list(shares) == NODES[:3]
    assert [len(list(share.glob("rusty/*"))) for share in shares.values()] == [21, 20, 20]
    linked = [link.resolve() for share in shares.values() for link in share.glob("*/*")]
    assert sorted(linked) == sorted(photos.glob("*/*.JPG"))


def test_dealing_again_forgets_a_deleted_photo_and_leaves_the_others_alone(tmp_path: Path):
    photos = folder_with(tmp_path / "photos", good=41)
    share_among(NODES, photos, tmp_path / "links")
    (photos / "good/007.JPG").unlink()
    share_among(NODES, photos, tmp_path / "links")
    assert len(list(tmp_path.glob("links/*/good/*"))) == len(list(photos.glob("good/*"))) == 40


def test_few_photos_and_photos_with_label_files_stay_whole(tmp_path: Path):
    few = folder_with(tmp_path / "few", good=100, rusty=39)
    boxed = folder_with(tmp_path / "boxed", images=100)
    (boxed / "boxes.json").touch()
    for path in (few, boxed, boxed / "boxes.json"):
        assert share_among(NODES, path, tmp_path / "links") == {"agent-1": path}


def test_a_subfolder_with_a_nodes_name_belongs_to_that_node(tmp_path: Path):
    for node in ("agent-1", "agent-3"):
        (tmp_path / node).mkdir()
    assert node_count_of([tmp_path]) == 3
    assert share_among(NODES, tmp_path, tmp_path / "links") == {
        node: tmp_path / node for node in ("agent-1", "agent-3")
    }
    with pytest.raises(ConfigError, match="pass --nodes 3"):
        share_among(NODES[:2], tmp_path, tmp_path / "links")


def test_a_data_set_is_named_after_its_path_unless_it_gets_a_name(tmp_path: Path):
    table, folder = tmp_path / "Öl Line_3.csv.gz", tmp_path / "shift=2"
    table.touch()
    folder.mkdir()
    options = [str(table), f"{folder}/", f"mine={folder}"]
    assert parse_data_options(options) == {"ol-line-3": table, "shift-2": folder, "mine": folder}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["missing"], "there is no file or folder 'missing'"),
        (["a="], "there is no file or folder"),
        (["a=.", "a=."], "two data sets are called a"),
        (["写真", "動画"], "name one, as in --data other=動画"),
    ],
)
def test_bad_data_options(options: list[str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    Path("写真").mkdir()
    Path("動画").mkdir()
    with pytest.raises(ConfigError, match=message):
        parse_data_options(options)


def test_a_state_folder_remembers_the_data_gives_up_a_taken_port_and_serves_one_demo_at_a_time(tmp_path: Path):
    folder = tmp_path / "state"
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with open_state_folder(folder) as earlier:
            assert earlier == EarlierDemo()
            (folder / "agent-1.yaml").write_text(json.dumps({"broker": {"port": port}, "datasets": {"a": "/a"}}))
            with pytest.raises(ConfigError, match="another demo is running"), open_state_folder(folder):
                pass
        with open_state_folder(folder) as earlier:
            assert earlier == EarlierDemo({"agent-1": {"a": "/a"}}, port=0)


def test_a_state_folder_that_was_moved_finds_its_shares_of_the_photos(tmp_path: Path):
    with open_state_folder(tmp_path):
        datasets = {"a": "/old/data/a/agent-1", "b": "/old/database"}
        keys = {"broker": {"port": 0}, "state_dir": "/old/agent-1", "datasets": datasets}
        (tmp_path / "agent-1.yaml").write_text(json.dumps(keys))
    with open_state_folder(tmp_path) as earlier:
        assert earlier.datasets == {"agent-1": {"a": f"{tmp_path}/data/a/agent-1", "b": "/old/database"}}


@pytest.mark.parametrize(
    ("verdicts", "has_label", "is_story", "is_kept"),
    [
        (0, False, False, False),
        (1, False, False, True),
        (0, True, False, True),
        (1, False, True, False),
        (2, False, True, True),
    ],
)
def test_a_demo_keeps_its_folder_only_for_a_persons_work(
    tmp_path: Path, capsys, verdicts, has_label, is_story, is_kept
):
    (folder := tmp_path / "demo" / "coordinator").mkdir(parents=True)
    with closing(Journal.in_folder(folder)) as journal:
        for number in range(3):
            alarm = records.AlarmRecord(number=number, kind="anomaly", machine="a", node="n", site="s", started_at=0)
            alarm.verdict = "fault" if number < verdicts else None
            journal.write((JournalRow(records.TABLE, (number,), msgspec.msgpack.encode(alarm)),), 0)
    (node := folder.parent / "agent-2").mkdir()
    store = CaptureStore(node, "m")
    inputs = (array_tensor(SIGNATURE.inputs[0], np.zeros((1, 4), np.float32)),)
    store.add(
        [(CapturedRow("k", time.time(), "", None, None, 1, "a", 0.9, "random", None), inputs)],
        SIGNATURE,
        CapturePolicy(),
    )
    store.add_labels([Feedback("k", "a")] * has_label)
    _clear_up(folder.parent, has_stayed=True, is_story=is_story)
    assert folder.exists() == ("fogctl demo --state demo" in capsys.readouterr().err) == is_kept


def test_a_folder_with_other_files_is_left_alone(tmp_path: Path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(ConfigError, match="holds other files"), open_state_folder(tmp_path):
        pass
    assert [file.name for file in tmp_path.iterdir()] == ["notes.txt"]


def test_a_star_lets_a_node_capture_every_model():
    assert config.convert({"models": ["*"]}, CapturePolicy).allows("parts")
    assert not config.convert({"models": ["part"]}, CapturePolicy).allows("parts")
    with pytest.raises(ConfigError, match="the name of a model"):
        config.convert({"models": ["part*"]}, CapturePolicy)
