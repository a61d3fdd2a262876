"""Stores and loads the results of the comparison of foglearn with its peers.

There is one JSON file for each system, part (a kind of measurement, such as `rounds` or `kill`) and repeat.
"""

from __future__ import annotations

from pathlib import Path

import msgspec


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One measurement of one system, and the conditions under which it was made."""

    system: str
    version: str
    began: str
    """When the benchmark command started, in ISO format. Results with the same value come from the same command."""
    command: str
    cores: int
    nodes: int
    repeat: int = 0
    part: str = ""
    encryption: str = ""
    """The encryption that a check after the measurement found, such as the TLS version and cipher."""
    figures: dict[str, float] = {}
    """The measured values by name."""
    note: str = ""
    """The text that the table shows in place of a value that the system did not achieve."""
    error: str = ""
    """The reason why the part could not be measured."""

    def file(self, folder: Path) -> Path:
        return folder / f"{self.began}-{self.part}-{self.system}-{self.repeat}.json"

    def store(self, folder: Path) -> None:
        draft = self.file(folder).with_suffix(".draft")
        draft.write_bytes(msgspec.json.format(msgspec.json.encode(self)))
        draft.replace(self.file(folder))


def latest(folder: Path, nodes: int) -> list[Result]:
    """Return, for each part and system, all repeats of the last command that measured it with this many nodes.

    A failed measurement never hides an earlier successful one.
    """
    stored = [msgspec.json.decode(file.read_bytes(), type=Result) for file in sorted(folder.glob("*.json"))]
    results = [result for result in stored if result.nodes == nodes]
    # The last entry for a key wins, so successes are sorted after failures.
    newest = {
        (result.part, result.system): result.began
        for result in sorted(results, key=lambda result: (not result.error, result.began))
    }
    return [result for result in results if result.began == newest[result.part, result.system]]
