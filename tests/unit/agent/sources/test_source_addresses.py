"""Which addresses of cameras the configuration takes, and how much of them it shows."""

from __future__ import annotations

import pytest

from fog_agent.shared.source_config import SourceConfig


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("rtsp://cam.local", "rtsp://cam.local"),
        ("rtsps://u:hush@[::1]:322/main?key=hush", "rtsps://[::1]:322"),
        ("rtsp://u:x@hush@127.0.0.1/a", "rtsp://127.0.0.1"),
        ("rtsp://127.0.0.1/user=a&password=x@hush", "rtsp://***"),
        ("rtsp://u:12/hush@127.0.0.1/a", "rtsp://***"),
        ("rtsp://u:x@hush#x@127.0.0.1", "rtsp://***"),
    ],
)
def test_only_the_host_is_shown(address, shown):
    assert SourceConfig(rtsp=address).text == shown


@pytest.mark.parametrize("address", ["ftp://cam", "rtsp://", "rtsp://cam:0", "rtsp://cam:70000", "rtsp://u:hu/sh@cam"])
def test_a_bad_address_is_refused_without_being_quoted(address):
    with pytest.raises(
        ValueError, match=r"^rtsp: expected an address such as rtsp://10.0.0.9/main or .*; give a login"
    ):
        SourceConfig(rtsp=address)
