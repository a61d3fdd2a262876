"""The meters of the small node's benchmark, and how its hall notices a machine without answers."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest
from bench.small_node import meters
from bench.small_node.fleet import Message
from bench.small_node.hall import longest_pauses


@pytest.mark.parametrize(
    ("answer_times", "pause_s"),
    [
        (["a", "b", "c", "d"], 10),
        (["a", "b", "b", "d"], 20),
        (["a", "b", None, None], 25),
        (["a", "a", "a", "a"], 35),
        ([None] * 4, 35),
    ],
)
def test_only_a_new_answer_ends_a_pause(answer_times, pause_s):
    messages = [Message(10.0 * n, "m/status", {"answer_time": at} if at else {}) for n, at in enumerate(answer_times)]
    assert longest_pauses([*messages, Message(5.0, "m/events", {})], 0.0, 35.0) == {"m/status": pause_s}


def test_the_meters_see_what_a_process_holds_and_what_it_has_held():
    program = "held = b'1' * 30_000_000; b'1' * (2 * len(held)); print(flush=True); input()"
    with psutil.Popen([sys.executable, "-S", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        processes = meters.tree(child.pid)
        assert 30 < meters.memory_mb(processes) < 90 < meters.peak_mb(processes)
        assert meters.cpu_s(processes) > 0
        child.communicate(b"\n")
    assert meters.memory_mb(processes) == meters.cpu_s(processes) == 0
