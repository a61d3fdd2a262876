"""`make release-check`, on a repository with a toy Makefile, and the plug-in that forbids skips."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from tools import release_check

from support.paths import ROOT

MAKEFILE = """\
good:
\t@echo good >> build/ran
\t@echo "=== 3 passed, 1 skipped, 9 deselected in 0.10s ==="
flaky:
\t@echo flaky >> build/ran
\t@test -e build/mended || { echo "it broke"; exit 1; }
skipping:
\t@echo "=== 2 skipped in 0.10s ==="
editing:
\t@echo "# edited" >> Makefile
committing:
\t@git commit --quiet --allow-empty --message later
interrupted:
\t@test -e build/mended || kill -INT 0
whole:
\t@test "$(ARGS)$(TESTS)" = "" && test "$(CI)" = true
"""


def commit():
    subprocess.run("git add . && git commit --quiet --allow-empty --message toy", shell=True, check=True)


@pytest.fixture(autouse=True)
def _repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "build").mkdir()
    (tmp_path / "build/gitconfig").write_text("[user]\nname = Toy\nemail = toy@example.org\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "build/gitconfig"))
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / ".gitignore").write_text("build/\n")
    subprocess.run(["git", "init", "--quiet"], check=True)
    commit()


def outcomes(printed):
    return dict(re.findall(r"(?m)^(\w+) +(passed|failed|skipped|not run)", printed))


def ran():
    return Path("build/ran").read_text().split()


def test_the_check_continues_after_a_failure_and_reruns_only_failed_tiers(capsys):
    assert release_check.main(["flaky", "good"]) == 1
    printed = capsys.readouterr().out
    assert outcomes(printed) == {"flaky": "failed", "good": "passed"}
    assert "3 passed, 1 skipped" in printed

    Path("build/mended").touch()
    assert release_check.main(["flaky", "good"]) == 0
    assert outcomes(capsys.readouterr().out) == {"flaky": "passed", "good": "passed"}
    assert ran() == ["flaky", "good", "flaky"]
    assert "it broke" in Path(re.search(r"\S+flaky\S+\.log", printed)[0]).read_text()


def test_a_new_commit_reruns_every_tier():
    release_check.main(["good"])
    commit()
    release_check.main(["good"])
    assert ran() == ["good", "good"]


def test_a_tier_that_cannot_run_or_skips_all_its_tests_has_not_passed(capsys):
    assert release_check.main(["skipping"]) == 1
    assert release_check.main(["unknown"]) == 1
    assert outcomes(capsys.readouterr().out) == {"skipping": "skipped", "unknown": "failed"}


def test_one_run_of_pytest_does_not_hide_that_another_skipped_everything():
    output = "== 7 passed, 2 warnings in 61.50s (0:01:01) ==\n== 1 skipped in 0.01s =="
    assert release_check.parse_outcome(0, output) == ("skipped", "7 passed, 1 skipped")


@pytest.mark.parametrize("file", ["Makefile", "new.py"])
def test_a_changed_tree_does_not_get_the_results_of_its_commit(file, capsys):
    assert release_check.main(["good"]) == 0
    capsys.readouterr()
    Path(file).write_text("# changed\n")
    assert release_check.main(["good"]) == 2
    printed = capsys.readouterr()
    assert printed.out == "" and file in printed.err


@pytest.mark.parametrize("tier", ["editing", "committing"])
def test_a_change_during_a_tier_drops_its_result_and_stops_the_check(tier, capsys):
    assert release_check.main(["good", tier, "whole"]) == 1
    assert outcomes(capsys.readouterr().out) == {"good": "passed", tier: "not run", "whole": "not run"}


def test_options_that_select_tests_do_not_reach_a_tier(monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.setenv("MAKEFLAGS", "-- ARGS=-kone")
    monkeypatch.setenv("TESTS", "tests/unit")
    assert release_check.main(["whole"]) == 0


def test_an_interrupt_loses_only_the_running_tier():
    # The recipe interrupts its process group, as Ctrl-C does, so the check gets a group of its own.
    command = [sys.executable, ROOT / "tools/release_check.py", "good", "interrupted"]
    ended = subprocess.run(command, capture_output=True, text=True, start_new_session=True, check=False)
    assert (ended.returncode, outcomes(ended.stdout)) == (1, {"good": "passed", "interrupted": "not run"})

    Path("build/mended").touch()
    assert subprocess.run(command, capture_output=True, start_new_session=True, check=False).returncode == 0
    assert ran() == ["good"]


@pytest.mark.thorough
def test_with_the_plug_in_a_skipped_test_or_file_fails(monkeypatch):
    Path("test_one.py").write_text("import pytest\ndef test_runs(): pass\ndef test_skips(): pytest.skip('no server')\n")
    Path("test_two.py").write_text("import pytest\npytest.importorskip('no_such_library')\n")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "support.no_skips",
        "--continue-on-collection-errors",
        "--color=no",
    ]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert release_check.parse_outcome(ended.returncode, ended.stdout) == ("failed", "1 passed, 1 failed, 1 error")
    assert "no server" in ended.stdout and "no_such_library" in ended.stdout
