"""A local fleet monitors its processes and reports why one has ended."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_common.errors import ConfigError, JobFailed
from foglearn.fleet import local_fleet
from foglearn.fleet.local_fleet import LocalFleet, raise_open_file_limit


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[LocalFleet]:
    """Without broker and processes."""
    fleet = LocalFleet(tmp_path, 1, metrics=False)
    yield fleet
    fleet.close()


def ended(fleet: LocalFleet, name: str, program: str) -> str:
    """What the fleet says of a process that runs this program."""
    fleet.spawn(name, [sys.executable, "-c", program])
    fleet.processes[name].wait()
    with pytest.raises(JobFailed) as error:
        fleet.check_alive()
    return str(error.value)


def test_a_dead_process_is_reported_with_its_exit_code_and_last_output(fleet: LocalFleet) -> None:
    fleet.check_alive()
    assert ended(fleet, "agent-1", "import sys; print('begins'); sys.exit('no room for the journal')") == (
        "agent-1 ended: exit code 1: begins | no room for the journal"
    )


def test_an_abort_is_named_by_its_signal(fleet: LocalFleet) -> None:
    assert ended(fleet, "spawner", "import os; os.write(2, b'free(): invalid pointer'); os.abort()") == (
        "spawner ended: killed by SIGABRT: free(): invalid pointer"
    )


def test_a_full_disk_is_reported_when_a_process_ends_without_output(
    fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_fleet, "MIN_FREE_BYTES", 1 << 80)
    assert (
        ended(fleet, "coordinator", "raise SystemExit(1)")
        == f"coordinator ended: exit code 1; there is no room left on the disk of {fleet.folder}"
    )


def test_a_process_killed_on_purpose_is_not_reported_as_dead(fleet: LocalFleet) -> None:
    fleet.spawn("agent-1", [sys.executable, "-c", "import signal; signal.pause()"])
    fleet.kill("agent-1", signal.SIGKILL)
    fleet.check_alive()


def test_modules_of_the_working_folder_are_not_taken_for_those_of_the_installation(
    fleet: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("random", "queue", "yaml", "torch"):
        (tmp_path / f"{name}.py").write_text(f"raise SystemExit('the wrong {name}')\n")
    monkeypatch.chdir(tmp_path)
    fleet.spawn("agent-1", [sys.executable, "-m", "fog_agent.app", "--version"])
    assert fleet.processes["agent-1"].wait() == 0, fleet.log("agent-1")


def test_the_open_file_limit_is_raised_or_the_error_gives_both_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    requested: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "setrlimit", lambda which, limits: requested.append(limits))
    monkeypatch.setattr(resource, "getrlimit", lambda which: (64, 128))
    raise_open_file_limit(64)
    assert requested == []
    raise_open_file_limit(100)
    assert requested == [(100, 128)]
    with pytest.raises(ConfigError, match=r"may open 128 files here, and this fleet needs 129"):
        raise_open_file_limit(129)


def test_a_folder_whose_name_is_not_utf_8_is_refused(tmp_path: Path) -> None:
    from fog_agent.shared.config import AgentConfig, datasets, state_dir

    odd = os.fsdecode(os.fsencode(tmp_path) + b"/caf\xe9")
    with pytest.raises(ConfigError, match=r"^state_dir: the name '.*/caf\\xe9' is not UTF-8"):
        state_dir(AgentConfig("pi-1", state_dir=odd))
    Path(odd).mkdir()
    with pytest.raises(ConfigError, match=r"^FOGLEARN_DATA: the name '.*/caf\\xe9' is not UTF-8"):
        datasets(AgentConfig("pi-1"), {"FOGLEARN_DATA": str(tmp_path)})
