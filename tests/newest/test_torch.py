"""The tests of the code that relies on torch's internals pass on the newest torch."""

from __future__ import annotations

import shlex

import pytest

from newest.roles import Operator, python_of
from newest.run import TORCH_TESTS
from support.paths import TESTS

FILES = {
    "cutting": (
        "unit/learning/models/test_call_interception.py",
        "unit/learning/models/test_cut_networks.py",
        "unit/learning/models/test_imported.py",
        "unit/learning/methods/vertical/test_custom_modules.py",
        "integration/learning/test_cut_pretrained.py",
    ),
    "training": (
        "unit/learning/training/backends/test_dense.py",
        "unit/learning/training/test_torch_learner.py",
    ),
}


@pytest.fixture
def operator(tmp_path):
    with Operator(tmp_path) as commands:
        yield commands


def test_no_other_library_holds_torch_back(operator):
    code = "from importlib.metadata import version; print(version('torch'))"
    assert operator.python(code, TORCH_TESTS) == operator.python(code, "torch")


@pytest.mark.parametrize("topic", FILES)
def test_the_tests_pass_on_the_newest_torch(operator, topic):
    files = [str(TESTS / file) for file in FILES[topic]]
    operator.output(shlex.join([python_of(TORCH_TESTS), "-m", "pytest", "-p", "support.no_skips", *files]))
