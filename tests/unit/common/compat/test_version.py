"""A build between releases names its commit, in a checkout and once it is installed."""

import subprocess

import pytest

from fog_common.compat.version import version_at

NEXT = "1.2.0.dev0"


def git(folder, *arguments):
    settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    return subprocess.run(
        ["git", "-C", folder, *settings, *arguments], capture_output=True, text=True, check=True
    ).stdout.strip()


def commit(folder):
    git(folder, "commit", "--allow-empty", "--no-verify", "--message", "A change")
    return git(folder, "rev-parse", "HEAD")[:8]


@pytest.fixture
def checkout(tmp_path):
    git(tmp_path, "init", "checkout")
    return tmp_path / "checkout"


def test_two_commits_have_different_versions(checkout):
    versions = {commit(checkout): version_at(checkout / "common", NEXT) for _ in range(2)}
    assert list(versions.values()) == [f"{NEXT}+g{each}" for each in versions]
    assert len(versions) == 2


@pytest.mark.parametrize("command", ["pack-refs --all", "checkout --detach", "checkout -b team/branch"])
def test_the_commit_is_found_wherever_git_keeps_it(checkout, command):
    head = commit(checkout)
    git(checkout, *command.split())
    assert version_at(checkout / "common", NEXT) == f"{NEXT}+g{head}"


def test_a_worktree_names_its_own_commit(checkout, tmp_path):
    commit(checkout)
    git(checkout, "worktree", "add", tmp_path / "other")
    head = commit(tmp_path / "other")
    assert version_at(tmp_path / "other" / "common", NEXT) == f"{NEXT}+g{head}"


def test_a_release_names_no_commit(checkout):
    commit(checkout)
    assert version_at(checkout / "common", "1.2.0") == "1.2.0"


def test_an_installation_names_the_commit_of_its_wheel(tmp_path):
    (tmp_path / f"foglearn-{NEXT}+g1a2b3c4d.dist-info").mkdir()
    assert version_at(tmp_path, NEXT) == f"{NEXT}+g1a2b3c4d"


def test_an_installation_inside_another_project_does_not_name_that_commit(checkout):
    commit(checkout)
    assert version_at(checkout / "vendor", NEXT) == NEXT


def test_a_tree_without_a_commit_has_the_declared_version(checkout, tmp_path):
    assert version_at(checkout / "common", NEXT) == NEXT
    assert version_at(tmp_path / "common", NEXT) == NEXT
