"""Stored results: one file for each part, system and repeat."""

from __future__ import annotations

from pathlib import Path

import msgspec


class Result(msgspec.Struct, frozen=True, kw_only=True):
    system: str
    version: str
    began: str
    """The start of the command, in ISO format. Results with the same start are repeats."""
    command: str
    cores: int
    nodes: int
    repeat: int = 0
    part: str = ""
    encryption: str = ""
    """What the deployment was found to use after the measurement, such as the TLS version and cipher."""
    figures: dict[str, float] = {}
    note: str = ""
    """The words in place of a figure that the system did not achieve."""
    error: str = ""
    """The reason why the part could not be measured."""

    def file(self, folder: Path) -> Path:
        return folder / f"{self.began}-{self.part}-{self.system}-{self.repeat}.json"

    def store(self, folder: Path) -> None:
        draft = self.file(folder).with_suffix(".draft")
        draft.write_bytes(msgspec.json.format(msgspec.json.encode(self)))
        draft.replace(self.file(folder))


def latest(folder: Path, nodes: int) -> list[Result]:
    """For each part and system, the repeats of the last command that measured it with so many nodes. A failure never hides an earlier measurement."""
    stored = [msgspec.json.decode(file.read_bytes(), type=Result) for file in sorted(folder.glob("*.json"))]
    results = [result for result in stored if result.nodes == nodes]
    newest = {
        (result.part, result.system): result.began
        for result in sorted(results, key=lambda result: (not result.error, result.began))
    }
    return [result for result in results if result.began == newest[result.part, result.system]]
