"""The README's stories, with the libraries that the extra `demo` installs today."""

from __future__ import annotations

import pytest

from newest.roles import python_of
from support.installed import install
from support.readme import follow_the_whole_readme

pytestmark = pytest.mark.cold_start


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_readmes_stories_run_outside_the_checkout(source, tmp_path):
    follow_the_whole_readme(*install(source, tmp_path, python_of("demo")))
