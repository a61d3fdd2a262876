"""`foglearn.methods` has all that a method from outside the product imports."""

from __future__ import annotations

import ast
import re
import subprocess
import sys

import pytest

from foglearn import methods
from support.paths import ROOT

FOR_OPS = {"Weights", "Arrays", "stream"}


def test_the_example_method_imports_from_this_module_alone():
    source = (ROOT / "tests/e2e/test_new_method.py").read_text().partition("\n# -- the tests")[0]
    modules = {str(node.module) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)}
    assert {module for module in modules if module.startswith("fog")} == {"foglearn.methods"}


def test_the_guide_lists_every_exported_name():
    table = (
        (ROOT / "docs/how-to/write-a-method.md")
        .read_text()
        .partition("`from foglearn.methods import` |")[2]
        .partition("\n\n")[0]
    )
    assert set(re.findall(r"`(\w+)`", table)) == {*methods.__all__, *FOR_OPS}


@pytest.mark.thorough
def test_the_module_imports_neither_torch_nor_numpy():
    code = "import sys; from foglearn.methods import *; sys.exit(bool({'torch', 'numpy'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
