"""Configuration and job files: strict YAML to typed values, with errors that name file, line and key. Read `reader.py` first."""

from fog_common.config.reader import Document, assignment, compose, convert, decoded, dotted, load, parse, read
from fog_common.config.validation import Path, describe, suggest

__all__ = ["Document", "Path", "assignment", "compose", "convert", "decoded", "describe", "dotted", "load", "parse", "read", "suggest"]
