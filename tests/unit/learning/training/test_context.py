"""Which folder of a data set a slot gets."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_common.errors import ConfigError
from fog_learning.training.learner import Context


def photos(folder: Path, *parts: str) -> Path:
    for part in parts:
        (folder / "photos" / part).mkdir(parents=True)
    (folder / "photos" / "README.md").touch()
    (folder / "photos" / ".DS_Store").touch()
    return folder / "photos"


def test_the_error_for_a_slot_without_a_subfolder_names_the_missing_one(tmp_path: Path):
    place = photos(tmp_path, "central", *(f"slot-{slot}" for slot in range(11)))
    assert Context(10, 12, data_folder=str(tmp_path)).data("photos") == place / "slot-10"
    with pytest.raises(
        ConfigError,
        match=r"no subfolder slot-11 for slot 11: .* holds only slot-0, slot-1, …, slot-10; a job on 12 node",
    ):
        Context(11, 12, data_folder=str(tmp_path)).data("photos")


def test_subfolders_that_count_from_one_serve_neither_slot_0_nor_the_central_evaluation(tmp_path: Path):
    photos(tmp_path, "slot-1", "slot-2")
    for central, message in ((False, "slot-0 for slot 0"), (True, "central for central evaluation")):
        with pytest.raises(ConfigError, match=message):
            Context(0, 2, central=central, data_folder=str(tmp_path)).data("photos")


@pytest.mark.parametrize("parts", [("train",), ("train", "slot-0")])
def test_data_of_the_folder_itself_serves_the_slots_without_a_subfolder(tmp_path: Path, parts: tuple[str, ...]):
    assert photos(tmp_path, *parts) == Context(1, 2, data_folder=str(tmp_path)).data("photos")
