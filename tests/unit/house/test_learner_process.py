"""The process of a Learner runs on Python 3.10, with numpy alone. Ruff checks syntax and names, and `make
test-python310` uses a real 3.10.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator

import pytest

from fog_learning.training.process import launch
from support.source import product_modules

TRAINING = "fog_learning.training"
NEW_PATTERN = re.compile(r"(?<!\\)(?:[])\w.][*+?]|\{[\d,]+\})\+|\(\?>")
"""A possessive quantifier or an atomic group."""


def imported_at_once(name: str) -> Iterator[str]:
    """The modules that importing this one imports itself."""
    yield name.rpartition(".")[0]
    for node in product_modules()[name].tree.body:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (
                inner if (inner := f"{node.module}.{alias.name}") in product_modules() else str(node.module)
                for alias in node.names
            )


def libraries_of(*roots: str) -> set[str]:
    seen, waiting = set(), list(roots)
    while waiting:
        if (name := waiting.pop()) and name not in seen:
            seen.add(name)
            waiting += imported_at_once(name) if name in product_modules() else []
    return {name.partition(".")[0] for name in seen - product_modules().keys()} - sys.stdlib_module_names


@pytest.mark.parametrize(
    ("roots", "libraries"),
    [
        (
            (
                "foglearn",
                *(f"{TRAINING}.process.{name}" for name in ("launch", "child", "breakpoints", "strategy_child")),
            ),
            {"numpy"},
        ),
        ((f"{TRAINING}.torch_learner.learner", "fog_learning.serving.export.tracing"), {"numpy", "torch"}),
        (("fog_learning.serving.export.writing",), {"numpy"}),
        ((f"{TRAINING}.flower.client",), {"numpy", "flwr"}),
    ],
    ids=["learner", "torch", "export", "flower"],
)
def test_the_learner_process_imports_only_the_expected_libraries(roots, libraries):
    assert libraries_of(*roots) == libraries


def test_no_regular_expression_needs_python_3_11():
    modules = [
        module
        for name, module in product_modules().items()
        if name.startswith(("fog_common", "fog_learning")) and NEW_PATTERN.search(module.text)
    ]
    texts = (
        (module.path, node.value)
        for module in modules
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Constant)
    )
    assert [(path, text) for path, text in texts if isinstance(text, str) and NEW_PATTERN.search(text)] == []
    assert NEW_PATTERN.search(r"\d[\d.e+-]*+(?! fields)")


def test_the_launcher_can_tell_python_3_6_that_it_is_too_old():
    text = product_modules()[launch.__name__].text
    ast.parse(text, feature_version=(3, 6))
    assert "__future__" not in text
