"""Parses the values that other programs write into an ONNX file's metadata, such as the names of classes."""

from __future__ import annotations

import ast
import json
import warnings
from typing import Any


def parse_literal(text: str) -> Any:
    """Parse JSON or a Python literal. Return None for any other text."""
    for parse in (json.loads, ast.literal_eval):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Python warns of unknown escape sequences
                return parse(text.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError):
            continue
    return None
