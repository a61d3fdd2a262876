"""The folders of `fogctl demo`: the user's own data, and the state that it keeps."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest

from fog_agent.shared.capture_config import CapturePolicy
from fog_common import config
from fog_common.errors import ConfigError
from foglearn.demo.own_data import node_count_of, parse_data_options, share_among
from foglearn.demo.state_folder import EarlierDemo, open_state_folder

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
