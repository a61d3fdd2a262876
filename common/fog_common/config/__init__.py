"""Configuration and job files: strict YAML to typed values, with errors that name file, line and key. Read `reader.py` first."""

from fog_common.config.reader import MAX_BYTES, MAX_DEPTH, Document, assignment, compose, convert, decoded, dotted, load, parse, read
from fog_common.config.validation import Path, describe, suggest

__all__ = [
    "MAX_BYTES",
    "MAX_DEPTH",
    "Document",
    "Path",
    "assignment",
    "compose",
    "convert",
    "decoded",
    "describe",
    "dotted",
    "load",
    "parse",
    "read",
    "suggest",
]
