"""Evaluates the formulas with which a job file defines a metric from others, such as `2 * tp / (2 * tp + fp + fn)`.

They stand under the key `learner.metrics.NAME.formula`. A formula is parsed and walked, never executed.
"""

from __future__ import annotations

import ast
import math
import operator
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

MAX_FORMULA_LENGTH: Final = 1000
MAX_FORMULA_DEPTH: Final = 100
"""The deepest that a formula's operations may be nested."""

_BINARY_OPERATORS: Final[dict[type[ast.operator], Callable[[float, float], float]]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.Pow: math.pow,
}
_SYNTAX_HINT: Final = "a formula has names, numbers, + - * / ** and parentheses"


def formula_variables(formula: str) -> frozenset[str]:
    """Return the names that a formula reads.

    Raises:
        ValueError: It is not plain arithmetic.
    """
    return frozenset(node.id for node in ast.walk(_parse(formula)) if isinstance(node, ast.Name))


def evaluate_formula(formula: str, values: Mapping[str, float]) -> float | None:
    """Return the value of a valid formula.

    Return None if a name has no value, or if the result is undefined, as after a division by zero.
    """
    tree = _parse(formula)
    try:
        result = _evaluate_node(tree, values)
    except (KeyError, ArithmeticError, ValueError):
        return None
    return result if math.isfinite(result) else None


@lru_cache(maxsize=256)
def _parse(formula: str) -> ast.expr:
    if len(formula) > MAX_FORMULA_LENGTH:
        raise ValueError(f"it has {len(formula)} characters, and the limit is {MAX_FORMULA_LENGTH}")
    for character in formula:
        is_allowed = character.isascii() and (character.isalnum() or character in "_.+-*/() \t\n")
        if not is_allowed:
            raise ValueError(f"{character!r} is not allowed; {_SYNTAX_HINT}")
    try:
        tree = ast.parse(" ".join(formula.split()), mode="eval").body
    except (SyntaxError, MemoryError, RecursionError):
        raise ValueError(f"it cannot be read; {_SYNTAX_HINT}") from None
    _check_node(tree, 0)
    return tree


def _check_node(node: ast.expr, depth: int) -> None:
    if depth > MAX_FORMULA_DEPTH:
        raise ValueError(f"it nests more than {MAX_FORMULA_DEPTH} operations")
    match node:
        case ast.BinOp(left, op, right) if type(op) in _BINARY_OPERATORS:
            _check_node(left, depth + 1)
            _check_node(right, depth + 1)
        case ast.UnaryOp(ast.USub(), operand):
            _check_node(operand, depth + 1)
        case ast.Constant(value) if type(value) in (int, float):  # isinstance would let True and False pass
            pass
        case ast.Name():
            pass
        case _:
            raise ValueError(f"it is not plain arithmetic; {_SYNTAX_HINT}")


def _evaluate_node(node: ast.expr, values: Mapping[str, float]) -> float:
    match node:
        case ast.BinOp(left, op, right):
            return _BINARY_OPERATORS[type(op)](_evaluate_node(left, values), _evaluate_node(right, values))
        case ast.UnaryOp(_, operand):
            return -_evaluate_node(operand, values)
        case ast.Name(name):
            return values[name]
        case ast.Constant(int() | float() as number):
            return float(number)
    raise ValueError("not plain arithmetic")
