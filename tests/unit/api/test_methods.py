"""`foglearn.methods` has all that a method from outside the product imports."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import warnings
from importlib import import_module

import pytest

from foglearn import methods
from support.paths import ROOT

FOR_OPS = {"Weights", "Arrays", "stream"}


@pytest.mark.thorough
def test_it_has_all_that_the_pattern_of_a_new_method_imports():
    method = (ROOT / "tests/e2e/test_new_method.py").read_text().partition("\n# -- the tests")[0]
    found = [node for node in ast.walk(ast.parse(method)) if isinstance(node, ast.ImportFrom) and str(node.module).startswith("fog")]
    imported = [(str(node.module), alias.name) for node in found for alias in node.names]
    assert {"Method", "Machine", "Weights"} <= {name for _, name in imported}
    with warnings.catch_warnings(action="ignore"):  # the pattern uses the paths of an earlier release
        assert [name for module, name in imported if getattr(methods, name, None) is not getattr(import_module(module), name)] == []


def test_the_guide_lists_its_names():
    table = (ROOT / "docs/how-to/write-a-method.md").read_text().partition("`from foglearn.methods import` |")[2].partition("\n\n")[0]
    assert set(re.findall(r"`(\w+)`", table)) == {*methods.__all__, *FOR_OPS}


@pytest.mark.thorough
def test_it_loads_neither_torch_nor_numpy():
    code = "import sys; from foglearn.methods import *; sys.exit(bool({'torch', 'numpy'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
