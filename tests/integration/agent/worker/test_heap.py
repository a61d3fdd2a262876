"""A worker reuses the memory of its last round."""

from __future__ import annotations

import subprocess
import sys

ROUNDS = """
from resource import RUSAGE_SELF, getrusage
from fog_agent.worker.threads import keep_freed_memory
keep_freed_memory()
for _ in range(4):
    before = getrusage(RUSAGE_SELF).ru_minflt
    [bytearray(4 << 20) for _ in range(5)]
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


def test_buffers_of_a_later_round_cost_no_page_faults():
    assert int(subprocess.check_output([sys.executable, "-c", ROUNDS])) < 100
