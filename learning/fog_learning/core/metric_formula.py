"""The arithmetic of `learner.metrics.NAME.formula`. A formula is parsed and walked, never executed. Pure."""

from __future__ import annotations

import ast
import math
import operator
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

LONGEST: Final = 1000
"""Characters of a formula."""
DEEPEST: Final = 100
"""Operations of a formula inside each other."""

_BINARY: Final[dict[type[ast.operator], Callable[[float, float], float]]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.Pow: math.pow,
}
_ALLOWED: Final = "a formula has names, numbers, + - * / ** and parentheses"


def names_in(formula: str) -> frozenset[str]:
    """Return the names that a formula reads.

    Raises:
        ValueError: It is not plain arithmetic.
    """
    return frozenset(node.id for node in ast.walk(_parse(formula)) if isinstance(node, ast.Name))


def compute(formula: str, values: Mapping[str, float]) -> float | None:
    """Return the value of a valid formula; None if a name has no value, or the result is undefined, as after a division by zero."""
    tree = _parse(formula)
    try:
        result = _value(tree, values)
    except (KeyError, ArithmeticError, ValueError):
        return None
    return result if math.isfinite(result) else None


@lru_cache(maxsize=256)
def _parse(formula: str) -> ast.expr:
    if len(formula) > LONGEST:
        raise ValueError(f"it has {len(formula)} characters, and the limit is {LONGEST}")
    if odd := next((each for each in formula if not (each.isascii() and (each.isalnum() or each in "_.+-*/() \t\n"))), ""):
        raise ValueError(f"{odd!r} is not allowed; {_ALLOWED}")
    try:
        tree = ast.parse(" ".join(formula.split()), mode="eval").body
    except (SyntaxError, MemoryError, RecursionError):
        raise ValueError(f"it cannot be read; {_ALLOWED}") from None
    _check(tree, 0)
    return tree


def _check(node: ast.expr, depth: int) -> None:
    if depth > DEEPEST:
        raise ValueError(f"it nests more than {DEEPEST} operations")
    match node:
        case ast.BinOp(left, op, right) if type(op) in _BINARY:
            _check(left, depth + 1)
            _check(right, depth + 1)
        case ast.UnaryOp(ast.USub(), operand):
            _check(operand, depth + 1)
        case ast.Constant(value) if type(value) in (int, float):
            pass
        case ast.Name():
            pass
        case _:
            raise ValueError(f"it is not plain arithmetic; {_ALLOWED}")


def _value(node: ast.expr, values: Mapping[str, float]) -> float:
    match node:
        case ast.BinOp(left, op, right):
            return _BINARY[type(op)](_value(left, values), _value(right, values))
        case ast.UnaryOp(_, operand):
            return -_value(operand, values)
        case ast.Name(name):
            return values[name]
        case ast.Constant(int() | float() as number):
            return float(number)
    raise ValueError("not plain arithmetic")
