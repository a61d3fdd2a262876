"""Reads configuration and job files from strict YAML into typed values.

Errors name the file, the line and the key. Read `reader.py` first.
"""

from fog_common.config.reader import Document, compose, convert, decode_text, load, parse, parse_assignment, read
from fog_common.config.validation import KeyPath, describe_type, format_key_path, unknown_name_message

__all__ = [
    "Document",
    "KeyPath",
    "compose",
    "convert",
    "decode_text",
    "describe_type",
    "format_key_path",
    "load",
    "parse",
    "parse_assignment",
    "read",
    "unknown_name_message",
]
