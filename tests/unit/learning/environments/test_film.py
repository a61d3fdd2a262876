"""An episode of `uav` as a record, an SVG and a GIF."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest
from PIL import Image

from fog_common.errors import ConfigError
from fog_learning.environments.animation.files import write_flight
from fog_learning.environments.animation.flight import record_flight
from fog_learning.environments.animation.scene import Sprite, build_scene
from fog_learning.environments.episodes import play_episodes
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import UavSettings

FIELD = UavSettings(side=5, steps=3, clusters=(6, 3), base=(0, 0), battery=2, radius=3.0)


def east_and_north(observations: np.ndarray) -> np.ndarray:
    return np.array([[1, 2]])


FLIGHT = record_flight(FIELD, 2, east_and_north, 3)


def test_the_record_is_the_episode_of_its_seed() -> None:
    sums = play_episodes(open_environment(FIELD, 2), east_and_north, [3])
    assert (
        0
        < sum(len(step.served_users) for step in FLIGHT.steps)
        == sums.served[0]
        < sums.requested[0]
        == sum(len(step.requesting_users) for step in FLIGHT.steps)
    )
    assert [step.uavs[0] for step in FLIGHT.steps] == [(0, 0), (1, 0), (2, 0), (2, 0)]
    assert [step.airborne[0] for step in FLIGHT.steps] == [True, True, True, False]
    assert record_flight(FIELD, 2, lambda seen: np.array([[1 + 2 * 5]]), 3, joint=True) == FLIGHT


def test_the_svg_animates_each_uav_and_counts_served_requests(tmp_path: Path) -> None:
    root = ElementTree.parse(write_flight(FLIGHT, "a <b> & c", tmp_path / "a.svg")).getroot()
    paths = {move.get("values") for move in root.findall(".//{*}animateTransform")}
    assert len(paths) == 2 and all(len(set(path.split(";"))) == 3 for path in paths)
    served, asked = (
        sum(len(getattr(step, name)) for step in FLIGHT.steps) for name in ("served_users", "requesting_users")
    )
    title, count, *_ = (text.text for text in root.findall(".//{*}text[@opacity='1']"))
    assert title == "a <b> & c" and count.startswith(f"step 3 of 3: {served} of {asked} requests served")


def test_the_gif_has_each_uav_where_the_scene_has_it(tmp_path: Path) -> None:
    flight = record_flight(UavSettings(side=5, steps=1, base=(0, 0)), 2, east_and_north, 3)
    uavs = [shape for shape in build_scene(flight, "") if isinstance(shape, Sprite) and len(shape.discs) > 2]
    with Image.open(write_flight(flight, "", tmp_path / "a.gif")) as gif:
        assert (gif.n_frames, len(uavs)) == (5, 2)
        gif.seek(4)
        for uav in uavs:
            x, y = uav.positions[-1]
            assert gif.convert("RGB").getpixel((x + 3, y - 3)) == pytest.approx(
                tuple(bytes.fromhex(uav.discs[0].colours[-1][1:])), abs=20
            )


def test_another_format_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"a \.svg or a \.gif file, not \.png"):
        write_flight(FLIGHT, "", tmp_path / "a.png")
