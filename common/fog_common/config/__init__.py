"""Configuration and job files: strict YAML to typed values, with errors that name file, line and key. Read `reader.py` first."""

from fog_common.config.reader import (
    Document,
    compose,
    convert,
    decode_text,
    format_key_path,
    load,
    parse,
    parse_assignment,
    read,
)
from fog_common.config.validation import KeyPath, describe_type, unknown_name_message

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
