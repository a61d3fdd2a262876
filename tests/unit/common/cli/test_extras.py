from __future__ import annotations

import sys

import pytest
from packaging.requirements import Requirement

from floors.run import project_table
from fog_common.cli.extras import EXTRA_BY_LIBRARY, missing_extra_error, require_extra
from fog_common.errors import ConfigError
from newest.run import with_included

DISTRIBUTIONS = {
    "PIL": "pillow",
    "sklearn": "scikit-learn",
    "mlflow": "mlflow-skinny",
    "python_calamine": "python-calamine",
}
"""Libraries that pip knows by another name."""


def test_each_extra_installs_its_library():
    extras = project_table()["optional-dependencies"]
    for library, extra in EXTRA_BY_LIBRARY.items():
        installed = {Requirement(line).name for each in with_included([extra], extras) for line in extras[each]}
        needed = "transformers" if library == "huggingface_hub" else DISTRIBUTIONS.get(library, library)
        assert needed in installed


def test_a_missing_library_is_named_with_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlalchemy", None)
    error = missing_extra_error(ModuleNotFoundError(name="sqlalchemy.exc"))
    assert str(error) == "this command needs sqlalchemy, which is not installed: pip install 'foglearn[coordinator]'"


@pytest.mark.parametrize(
    "error",
    [
        ModuleNotFoundError(name="numpy.gone"),
        ModuleNotFoundError(name="mine"),
        ModuleNotFoundError(),
        KeyError("torch"),
    ],
)
def test_no_extra_is_named_where_it_would_not_help(error):
    assert missing_extra_error(error) is None


def test_only_the_missing_libraries_are_listed():
    with pytest.raises(
        ConfigError,
        match=r"^the demo needs absent_a, absent_b, which are not installed: pip install 'foglearn\[demo\]'$",
    ):
        require_extra("demo", "absent_a", "numpy", "absent_b", purpose="the demo")
