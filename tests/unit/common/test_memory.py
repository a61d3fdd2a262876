"""The memory that a process can still take, under each kind of limit."""

import os
import resource
import subprocess
import sys

import pytest

from fog_common.system import memory
from fog_common.system.child_process import resident_bytes
from support.boards import write_tree

KB = 1024
MACHINE = {"proc/meminfo": "MemTotal: 8000 kB\nMemFree: 1 kB\nMemAvailable: 6000 kB"}


def test_without_limits_the_machine_counts(tmp_path):
    root = write_tree(tmp_path, **MACHINE, **{"proc/self/cgroup": "0::/fog", "sys/fs/cgroup/fog/memory.max": "max"})
    assert memory.machine_memory(root) == (8000 * KB, 6000 * KB)


def test_the_limit_of_an_ancestor_counts_and_cached_files_do_not(tmp_path):
    files = {
        "proc/self/cgroup": "0::/edge/fog",
        "sys/fs/cgroup/edge/fog/memory.max": str(2000 * KB),
        "sys/fs/cgroup/edge/fog/memory.current": str(100 * KB),
        "sys/fs/cgroup/edge/memory.max": str(1000 * KB),
        "sys/fs/cgroup/edge/memory.current": str(900 * KB),
        "sys/fs/cgroup/edge/memory.stat": f"anon 1\nactive_file {200 * KB}\ninactive_file {300 * KB}",
    }
    assert memory.machine_memory(write_tree(tmp_path, **MACHINE, **files)) == (1000 * KB, 600 * KB)


def test_a_container_with_cgroup_v1_finds_its_limit_at_the_top_of_the_mount(tmp_path):
    files = {
        "proc/self/cgroup": "5:cpu:/\n4:memory:/docker/abc\n0::/",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": str(1000 * KB),
        "sys/fs/cgroup/memory/memory.usage_in_bytes": str(700 * KB),
        "sys/fs/cgroup/memory/memory.stat": f"inactive_file 0\ntotal_inactive_file {300 * KB}",
    }
    assert memory.available_bytes(write_tree(tmp_path, **MACHINE, **files)) == 600 * KB


@pytest.mark.parametrize(("limited", "left_kb"), [(resource.RLIMIT_AS, 100), (resource.RLIMIT_DATA, 700)])
def test_a_resource_limit_counts_less_what_is_mapped(tmp_path, monkeypatch, limited, left_kb):
    root = write_tree(tmp_path, **MACHINE, **{"proc/self/status": "VmSize:\t  900 kB\nVmData:\t  300 kB"})
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (1000 * KB if kind == limited else -1, -1))
    assert memory.available_bytes(root) == left_kb * KB


def test_a_child_shares_the_limit_that_its_parent_has_set(monkeypatch):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    memory.set_memory_limit(resident_bytes(os.getpid()) + 100_000_000)
    assert 90_000_000 < memory.available_bytes() < 110_000_000
    code = "from fog_common.system.memory import available_bytes; print(available_bytes())"
    assert 0 < int(subprocess.check_output([sys.executable, "-c", code], env=os.environ)) < 97_000_000


def test_other_workers_share_the_limit(monkeypatch):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(memory, "resident_bytes", lambda pid: 250_000_000)
    memory.set_memory_limit(600_000_000, [1])
    assert memory.available_bytes() == 100_000_000


def test_free_swap_counts_half_and_free_pages_stand_in_for_the_available_memory(tmp_path):
    meminfo = "MemTotal: 8000 kB\nMemFree: 100 kB\nCached: 200 kB\nSwapFree: 1000 kB"
    assert memory.available_bytes(write_tree(tmp_path, **{"proc/meminfo": meminfo})) == 800 * KB
