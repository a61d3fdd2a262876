"""A folder into which a camera drops photos. The tests poll it themselves, with a clock of their own."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from io import BytesIO

import numpy as np
import pytest
from PIL import Image

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources import folder_index, folder_log, photo_folder
from fog_agent.sources.opening import open_source
from fog_agent.sources.photo_folder import UNFINISHED_WAIT_S, PhotoFolder
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_learning.serving.inference.media import file_rows
from support.cameras import BLUE, RED, TIMEOUT_S, has_colour, image_signature, plain_image, row_of, wait_for_health

NOISE = np.random.default_rng(0).integers(0, 256, (120, 160, 3), np.uint8)


def encoded(pixels=NOISE, image_format="JPEG", orientation=1):
    exif = Image.Exif()
    exif[0x0112] = orientation
    file = BytesIO()
    Image.fromarray(pixels).save(file, image_format, exif=exif)
    return file.getvalue()


class Watched:
    def __init__(self, root, file=None, **keys):
        self.source = open_source("drop", SourceConfig(folder=str(root), **keys), {}, file=file)
        self.now = 0.0
        self.poll()

    def poll(self, step_s=3.0, times=2):
        for _ in range(times):
            self.now += step_s
            self.source.poll(self.now)

    def examples(self, signature=None, **polling):
        self.poll(**polling)
        return self.source.examples(signature or image_signature(), 0, 100)

    def files(self, **polling):
        return [example.details["file"] for example in self.examples(**polling) if example.inputs]


def test_new_photos_are_answered_once_in_the_order_of_arrival(tmp_path):
    (tmp_path / "old.jpg").write_bytes(encoded())
    folder = Watched(tmp_path)
    (tmp_path / "2026/12/31").mkdir(parents=True)
    for name in ("notes.txt", ".hidden.jpg", "upload.jpg.part"):
        (tmp_path / name).write_bytes(encoded())
    names = ["z.JPG", "2026/12/31/m.jpg", "a.png"]
    previous_ns = 0
    for name in names:
        (tmp_path / name).write_bytes(encoded())
        os.utime(tmp_path / name, (1, 1))  # as a copy that keeps the camera's wrong time
        while (tmp_path / name).stat().st_ctime_ns <= previous_ns:  # the kernel's clock is coarse
            os.utime(tmp_path / name, (1, 1))
        previous_ns = (tmp_path / name).stat().st_ctime_ns
    assert folder.files() == names
    assert folder.files() == []
    (tmp_path / "upload.jpg.part").rename(tmp_path / "upload.jpg")
    assert folder.files() == ["upload.jpg"]
    health = folder.source.health()
    assert (health.state, health.received, health.dropped, health.faults) == ("live", 4, 0, {})


@pytest.mark.parametrize("image_format", ["JPEG", "PNG"])
@pytest.mark.parametrize("is_preallocated", [False, True])
def test_a_half_written_photo_waits_and_holds_up_no_other(tmp_path, image_format, is_preallocated):
    folder = Watched(tmp_path)
    content = encoded(image_format=image_format)
    for written in (0, 100, len(content) // 2):
        (tmp_path / "slow.jpg").write_bytes(content[:written].ljust(len(content) if is_preallocated else 0, b"\0"))
        assert folder.files() == []
    (tmp_path / "quick.jpg").write_bytes(encoded())
    assert folder.files() == ["quick.jpg"]
    (tmp_path / "slow.jpg").write_bytes(content)
    os.utime(tmp_path / "slow.jpg", (5, 5))
    assert folder.files() == ["slow.jpg"]
    assert folder.files() == []
    assert folder.source.health().faults == {}


def test_a_photo_that_is_overwritten_is_new_and_the_one_before_is_dropped_if_it_still_waited(tmp_path):
    latest = tmp_path / "latest.png"
    latest.write_bytes(encoded())
    folder = Watched(tmp_path)
    for seconds, colour in enumerate((RED, BLUE)):
        latest.write_bytes(encoded(plain_image(colour), "PNG"))
        os.utime(latest, (seconds, seconds))
        folder.poll()
    (example,) = folder.examples()
    assert has_colour(row_of(example), BLUE)
    assert folder.source.health().dropped == 1


def test_the_backlog_keeps_the_newest(tmp_path, monkeypatch):
    monkeypatch.setattr(photo_folder, "MAX_BACKLOG", 3)
    folder = Watched(tmp_path)
    for index in range(5):
        (tmp_path / f"{index}.jpg").write_bytes(encoded())
    folder.poll()
    assert [example.details["file"] for example in folder.source.examples(image_signature(), 0, 2)] == [
        "2.jpg",
        "3.jpg",
    ]
    assert folder.source.health().dropped == 2


@pytest.mark.parametrize(
    ("content", "reason"),
    [(encoded()[:-900], "is truncated"), (b"", "is empty"), (b"<html>", "is not an"), (b"%!PS-Adobe", "is not an")],
    ids=["cut", "empty", "text", "postscript"],
)
def test_a_damaged_file_is_counted_once_and_named(tmp_path, content, reason):
    folder = Watched(tmp_path)
    (tmp_path / "bad.jpg").write_bytes(content)
    (tmp_path / "good.jpg").write_bytes(encoded())
    assert folder.files(step_s=UNFINISHED_WAIT_S, times=4) == ["good.jpg"]
    assert folder.source.health().faults == {"damaged_file": 1}
    assert folder.source.health().last_fault.startswith(f"bad.jpg {reason}")


def test_links_and_pipes_are_not_read(tmp_path):
    inside, outside = tmp_path / "inside", tmp_path / "outside"
    (inside / "day").mkdir(parents=True)
    outside.mkdir()
    (tmp_path / "root").symlink_to(inside)
    folder = Watched(tmp_path / "root")
    (outside / "a.jpg").write_bytes(encoded())
    (inside / "day/a.jpg").write_bytes(encoded())
    (inside / "file.jpg").symlink_to(outside / "a.jpg")
    (inside / "folder").symlink_to(outside)
    (inside / "real.jpg").write_bytes(encoded())
    os.mkfifo(inside / "pipe.jpg")
    folder.poll()
    shutil.rmtree(inside / "day")
    (inside / "day").symlink_to(outside)  # while its photo is in the backlog
    assert folder.files() == ["real.jpg"]
    assert folder.source.health().faults == {"damaged_file": 3}


def test_a_missing_folder_fails_and_its_old_photos_stay_old_when_it_is_back(tmp_path):
    (tmp_path / "away").mkdir()
    (tmp_path / "away/old.jpg").write_bytes(encoded())
    folder = Watched(tmp_path / "share")
    assert folder.source.health().state == "failed"
    assert "no such folder" in folder.source.health().problem
    (tmp_path / "away").rename(tmp_path / "share")
    assert folder.files() == []
    (tmp_path / "share").rename(tmp_path / "away")
    (tmp_path / "away/new.jpg").write_bytes(encoded())
    assert folder.files() == []
    (tmp_path / "away").rename(tmp_path / "share")
    assert folder.files() == ["new.jpg"]
    assert folder.source.health().state == "live"


def test_a_poll_looks_at_few_of_the_old_photos_and_still_finds_one_that_is_overwritten(tmp_path, monkeypatch):
    monkeypatch.setattr(folder_index, "OTHER_FILES_PER_POLL", 20)
    for index in range(300):
        (tmp_path / f"{index}.jpg").touch()
    folder = Watched(tmp_path)
    looked_at = []
    lstat = os.lstat
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", lambda path: looked_at.append(path) or lstat(path))
        patch.setattr(os, "listdir", None)
        folder.poll(times=1)
    assert len(looked_at) == 20 + folder_index.RECENT_FILES
    (tmp_path / "0.jpg").write_bytes(encoded())
    assert folder.files(times=17) == ["0.jpg"]


@pytest.mark.parametrize("image", [ImageInput((16, 16)), DeclaredImage((16, 20), scale=(-1, 1), channels_last=True)])
@pytest.mark.parametrize("image_format", ["JPEG", "PNG", "BMP"])
def test_a_photo_gives_exactly_the_row_of_its_file(tmp_path, image, image_format):
    folder = Watched(tmp_path)
    path = tmp_path / os.fsdecode(b"caf\xe9." + image_format.encode())
    path.write_bytes(encoded(image_format=image_format, orientation=6))
    (example,) = folder.examples(image_signature(image))
    assert np.array_equal(row_of(example), file_rows([path], image_signature(image))[0])
    assert example.details == {"file": f"caf\ufffd.{image_format}"}


def test_the_region_is_a_part_of_the_upright_photo_and_without_one_the_file_is_kept(tmp_path):
    for_model, for_file = (Watched(tmp_path, region=(0.5, 0, 1, 1)) for _ in range(2))
    whole = Watched(tmp_path)
    content = encoded(np.rot90(np.hstack([plain_image(RED), plain_image(BLUE)])).copy(), "PNG", orientation=6)
    (tmp_path / "a.PNG").write_bytes(content)
    assert has_colour(row_of(for_model.examples()[0]), BLUE)
    for_file.poll()
    whole.poll()
    (photo,) = for_file.source.read(0)
    assert (photo.suffix, photo.size) == (".jpg", (64, 48))
    assert has_colour(file_rows([photo.content], image_signature())[0], BLUE)
    assert whole.source.read(0)[0][1:] == (content, ".png", (128, 48), "")


def test_a_started_folder_finds_photos_by_itself_until_it_is_closed(tmp_path):
    with contextlib.closing(PhotoFolder("drop", SourceConfig(folder=str(tmp_path)))) as source:
        source.start()
        wait_for_health(source, lambda health: health.state == "live")
        (tmp_path / "a.jpg").write_bytes(encoded())
        assert source.read(TIMEOUT_S)[0].size == (160, 120)
    assert source.read(3600) == []


@pytest.mark.parametrize("target", ["done", "#recycle", "$RECYCLE.BIN"])
def test_a_photo_that_moves_is_answered_only_if_it_was_not_yet(tmp_path, target):
    (tmp_path / "day").mkdir()
    folder = Watched(tmp_path)
    for name in ("a.jpg", "day/b.jpg"):
        (tmp_path / name).write_bytes(encoded())
    assert len(folder.files()) == 2
    (tmp_path / "upload.jpg").write_bytes(encoded())
    folder.poll(times=1)
    (tmp_path / target).mkdir()
    for name in ("a.jpg", "day"):
        (tmp_path / name).rename(tmp_path / target / name)
    (tmp_path / "upload.jpg").rename(tmp_path / "c.jpg")
    assert folder.files() == ["c.jpg"]


def test_old_photos_are_not_answered_if_the_clock_is_behind(tmp_path, monkeypatch):
    (tmp_path / "old.jpg").write_bytes(encoded())
    monkeypatch.setattr(folder_index.time, "time_ns", lambda: 0)
    folder = Watched(tmp_path)
    (tmp_path / "new.jpg").write_bytes(encoded())
    assert folder.files() == ["new.jpg"]


def test_unusable_photos_are_reported_and_several_in_a_row_fail_the_source(tmp_path):
    folder = Watched(tmp_path)
    for name, state in (("a.jpg", "live"), ("b.jpg", "live"), ("c.jpg", "failed")):
        (tmp_path / name).touch()
        (example,) = folder.examples(step_s=UNFINISHED_WAIT_S)
        assert example.problem.startswith(f"{name} is empty") and folder.source.health().state == state
    (tmp_path / "d.jpg").write_bytes(encoded())
    assert folder.files() == ["d.jpg"] and folder.source.health().state == "live"


def test_a_folder_that_hangs_has_failed(tmp_path, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(folder_index.FolderIndex, "poll", lambda *_: answers.wait(TIMEOUT_S) and [])
    monkeypatch.setattr(photo_folder, "OVERDUE_POLL_S", 0.0)
    with contextlib.closing(PhotoFolder("drop", SourceConfig(folder=str(tmp_path)))) as source:
        source.start()
        assert "file server" in wait_for_health(source, lambda health: health.state == "failed").problem
    answers.set()


def with_patch(pixels, rows, columns):
    pixels[rows, columns] = 255
    return pixels


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (encoded(NOISE // 12, "PNG"), "all black"),
        (encoded(with_patch(NOISE // 30, slice(2, 10), slice(5, 70))), "all black"),
        (encoded(120 + NOISE // 50), "all grey"),
        (encoded(255 - NOISE // 100), "all white"),
        (encoded(NOISE, "BMP")[:-20_000] + bytes(20_000), "only in part"),
        (encoded(with_patch(NOISE * 0, slice(40, 44), slice(20, 24)), "BMP"), ""),
        (encoded(100 + NOISE // 5, "PNG"), ""),
        (encoded(plain_image(RED)), "all one colour"),
    ],
    ids=["dark noise", "caption", "grey", "white", "half copied", "small part", "fine texture", "red"],
)
def test_a_photo_without_a_picture_says_so_whatever_its_region_shows(tmp_path, content, problem):
    folder = Watched(tmp_path, region=(0.5, 0, 1, 1))
    (tmp_path / "a.jpg").write_bytes(content)
    (example,) = folder.examples()
    assert problem in example.problem and bool(problem) == bool(example.problem)


def test_a_photo_that_moves_while_it_waits_for_the_model_is_answered(tmp_path):
    folder = Watched(tmp_path)
    (tmp_path / "a.jpg").write_bytes(encoded())
    folder.poll()
    (tmp_path / "a.jpg").rename(tmp_path / "b.jpg")
    assert folder.files() == ["b.jpg"]


@pytest.mark.parametrize("mode", ["RGB", "L", "CMYK"])
def test_the_whole_picture_is_the_newest_complete_photo_upright_and_without_metadata(tmp_path, mode):
    (tmp_path / "old.png").write_bytes(encoded(image_format="PNG"))
    folder = Watched(tmp_path, region=(0.0, 0.0, 0.5, 0.1))
    assert Image.open(BytesIO(folder.source.whole_picture(4000, TIMEOUT_S))).size == (160, 120)
    photo = Image.open(BytesIO(encoded(orientation=6))).convert(mode)
    photo.save(tmp_path / "new.jpg", exif=photo.getexif(), comment="secret", icc_profile=b"secret", progressive=True)
    folder.poll()
    (tmp_path / "half.jpg").write_bytes(encoded()[:2000].ljust(20_000, b"\0"))
    folder.poll()
    picture = Image.open(BytesIO(folder.source.whole_picture(80, TIMEOUT_S)))
    assert (picture.size, picture.mode, [name for name, _ in picture.applist]) == ((60, 80), "RGB", ["APP0"])
    assert "progressive" not in picture.info
    assert folder.files() == ["new.jpg"]


def test_an_empty_or_hanging_folder_has_no_whole_picture(tmp_path, monkeypatch):
    source = Watched(tmp_path).source
    assert source.whole_picture(80, TIMEOUT_S) is None
    is_back = threading.Event()
    monkeypatch.setattr(source, "_newest_picture", lambda _: is_back.wait(TIMEOUT_S))
    assert [source.whole_picture(80, 0) for _ in range(2)] == [None, None]
    is_back.set()


@pytest.fixture
def drop(tmp_path):
    (tmp_path / "drop").mkdir()
    return tmp_path / "drop"


def put(root, *names):
    for name in names:
        (root / name).write_bytes(encoded())


@pytest.mark.parametrize("compacts", [False, True])
def test_photos_that_came_or_waited_during_a_restart_are_answered_once(drop, monkeypatch, compacts):
    if compacts:
        monkeypatch.setattr(folder_log.FolderLog, "is_full", True)
    file = drop.with_name("state")
    put(drop, "0.jpg")
    killed = Watched(drop, file)
    put(drop, "1.jpg", "2.jpg")
    assert killed.files() == ["1.jpg", "2.jpg"]
    put(drop, "3.jpg")
    killed.poll()
    put(drop, "4.jpg")
    (drop / "1.jpg").rename(drop / "archived.jpg")
    (drop / "0.jpg").chmod(0o644)
    Watched(drop, file).source.close()
    folder = Watched(drop, file)
    put(drop, "5.jpg")
    examples = folder.examples()
    assert [each.details["file"] for each in examples] == ["3.jpg", "4.jpg", "5.jpg"]
    assert examples[0].time == pytest.approx((drop / "3.jpg").stat().st_ctime, abs=1e-6)
    assert Watched(drop, file).files() == []


@pytest.mark.parametrize(("hours", "answered"), [(0, ["2.jpg", "3.jpg"]), (2, [])])
def test_missed_photos_beyond_the_bounds_are_counted_once(drop, monkeypatch, hours, answered):
    file, later_ns = drop.with_name("state"), time.time_ns() + hours * 3600 * 10**9
    Watched(drop, file)
    monkeypatch.setattr(folder_index, "MAX_MISSED_PHOTOS", 2)
    monkeypatch.setattr(time, "time_ns", lambda: later_ns)
    file.touch()
    while put(drop, "1.jpg") or (drop / "1.jpg").stat().st_ctime_ns <= file.stat().st_ctime_ns:
        pass  # the kernel's clock is coarse
    put(drop, "2.jpg", "3.jpg")
    folder = Watched(drop, file)
    assert folder.files() == answered
    health = folder.source.health()
    assert health.dropped == 3 - len(answered) and health.last_fault.startswith(f"{health.dropped} of the 3 photos")
    assert Watched(drop, file).source.health().dropped == 0


def test_a_share_that_is_mounted_after_the_restart_still_gives_its_missed_photos(drop):
    file, away = drop.with_name("state"), drop.with_name("away")
    put(drop, "old.jpg")
    Watched(drop, file)
    put(drop, "missed.jpg")
    drop.rename(away)
    drop.mkdir()
    folder = Watched(drop, file)
    away.rename(drop)
    assert folder.files() == ["missed.jpg"]


@pytest.mark.parametrize("change", ["damaged", "region", "renumbered", "newer format", "unwritable"])
def test_a_folder_whose_log_does_not_fit_begins_anew(drop, monkeypatch, change):
    file = drop.with_name("state")
    put(drop, "old.jpg")
    Watched(drop, file)
    if change == "renumbered":
        monkeypatch.setattr(folder_index, "hash", lambda key: hash((1, key)), raising=False)
    else:
        put(drop, "missed.jpg")
    if change in ("damaged", "newer format"):
        file.write_bytes(bytes(30) if change == "damaged" else b"FOGSRC\x02" + file.read_bytes()[7:])
    before = file.read_bytes()
    folder = Watched(
        drop, file / "x" if change == "unwritable" else file, region=(0, 0, 1, 1) if change == "region" else None
    )
    put(drop, "new.jpg")
    assert folder.files() == ["new.jpg"]
    assert (file.read_bytes() == before) == (change in ("newer format", "unwritable"))
