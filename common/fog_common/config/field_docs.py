"""Reads the descriptions of configuration keys, which are the docstrings below the fields of a struct."""

from __future__ import annotations

import ast
import inspect
import textwrap
from functools import cache
from itertools import pairwise


def field_docs(struct: type) -> dict[str, str]:
    """Return the description of each field as one line, including inherited fields.

    A field is left out if it has no description or its source is not available.
    """
    return {
        name: text
        for struct_class in reversed(struct.__mro__)
        for name, text in _declared_field_docs(struct_class).items()
    }


@cache
def _declared_field_docs(struct_class: type) -> dict[str, str]:
    try:
        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(struct_class))).body
    except (OSError, TypeError, SyntaxError, ValueError):
        return {}
    texts = {}
    for field, next_statement in pairwise(definition.body if isinstance(definition, ast.ClassDef) else []):
        match field, next_statement:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = " ".join(text.split())
    return texts
