"""Refuse an xlsx workbook that would exhaust memory, before it is loaded.

A sheet is loaded as a rectangle, however sparse it is. A workbook stores each text once, as a "shared string", and
loading copies that text into every cell that refers to it.
"""

from __future__ import annotations

import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fog_learning.data.arrays import check_fits_in_memory
from fog_learning.data.tables.reader import source

_CELL_BYTES: Final = 90
"""What a cell takes in the workbook's library and in Python together."""
_TEXT_COPIES: Final = 3
"""A cell's text is held by that library, by Python and by Arrow."""
_BLOCK_BYTES: Final = 1 << 22
_REMEDY: Final = "save the sheet as CSV"
_STRING_START: Final = re.compile(rb"<(?:\w+:)?si[\s/>]")
_ROW_START: Final = re.compile(rb"<(?:\w+:)?row[\s/>]")
_CELL_START: Final = re.compile(rb"<(?:\w+:)?c[\s/>]")
_ROW_NUMBER: Final = re.compile(rb"""[^>]*?\br=["'](\d{1,9})""")
_CELL: Final = re.compile(rb"""<(?:\w+:)?c\s[^>]*?\br=["']([A-Za-z]{1,3})(\d{1,9})["'][^>]*(?<!/)>""")
"""Matches a non-empty cell in a sheet's XML, and captures its column letters and row number."""
_CELL_WITHOUT_PLACE: Final = re.compile(rb"<(?:\w+:)?c(?:>|\s(?![^>]*\br=))")
_STRING_INDEX: Final = re.compile(rb"""\st=["']s["'][^>]*>\s*<(?:\w+:)?v(?:\s[^>]*)?>\s*(\d{1,9})""")


def check_workbook_size(file: Path, loads_one_sheet: bool) -> None:
    """Raise `DataError` if the workbook is beyond a limit, or if its sheets do not fit into the memory that is free."""
    with zipfile.ZipFile(file) as archive:
        unpacked_bytes = sum(entry.file_size for entry in archive.infolist())
        source.check_limit(file, unpacked_bytes, source.MAX_WORKBOOK_BYTES, "bytes when it is unpacked", _REMEDY)
        string_sizes = [
            len(string)
            for name in archive.namelist()
            if name.lower().endswith("sharedstrings.xml")
            for block in _read_blocks(archive, name, b"si>")
            for string in _STRING_START.split(block)[1:]
        ]
        held_bytes = sum(string_sizes)
        for name in archive.namelist():
            if "worksheets/" not in name or not name.endswith(".xml"):
                continue
            sheet_bytes = 0
            for cells, text_bytes in _measure_sheet(archive, name, string_sizes):
                source.check_limit(
                    file, cells, source.MAX_SHEET_CELLS, "cells in a sheet", f"delete stray cells, or {_REMEDY}"
                )
                source.check_repeated_text(
                    file, text_bytes - unpacked_bytes, cells, "delete the column with long texts"
                )
                sheet_bytes = cells * _CELL_BYTES + text_bytes * _TEXT_COPIES
                check_fits_in_memory(file, held_bytes + sheet_bytes, remedy=_REMEDY)
            if not loads_one_sheet:
                held_bytes += sheet_bytes


def _measure_sheet(archive: zipfile.ZipFile, name: str, string_sizes: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the cells of the enclosing rectangle and the bytes of shared text so far, after each block of a sheet."""
    height = width = text_bytes = 0
    for block in _read_blocks(archive, name, b"row>"):
        if _CELL_WITHOUT_PLACE.search(block):  # such a cell follows the one before it
            for row in _ROW_START.split(block)[1:]:
                number = _ROW_NUMBER.match(row)
                height = max(height, int(number[1])) if number else height + 1
                width = max(width, len(_CELL_START.findall(row)))
        if places := _CELL.findall(block):
            height = max(height, *map(int, {row for _, row in places}))
            width = max(width, *map(_column_number, {letters for letters, _ in places}))
        for index, count in Counter(map(int, _STRING_INDEX.findall(block))).items():
            if index < len(string_sizes):
                text_bytes += count * string_sizes[index]
        yield height * width, text_bytes


def _read_blocks(archive: zipfile.ZipFile, name: str, closing_tag_end: bytes) -> Iterator[bytes]:
    """Yield an XML file in blocks, each of which ends after a closing tag such as `</row>` or `</x:row>`."""
    last_closing_tag = re.compile(rb"(?s).*</(?:\w+:)?" + closing_tag_end)
    pending: list[bytes] = []
    with archive.open(name) as stream:
        while chunk := stream.read(_BLOCK_BYTES):
            if match := last_closing_tag.match(chunk):
                yield b"".join([*pending, match[0]])
                pending = [chunk[match.end() :]]
            else:
                pending.append(chunk)
    yield b"".join(pending)


def _column_number(letters: bytes) -> int:
    """Convert a spreadsheet's column letters to a number, so that A is 1 and AA is 27."""
    return sum((letter - ord("A") + 1) * 26**power for power, letter in enumerate(letters.upper()[::-1]))
