"""`fogctl examples`: write the examples, dashboards and alert rules that come with the package."""

from __future__ import annotations

import shlex
from pathlib import Path

from fogctl.session import Session, argument, switch
from foglearn.bundled_files import write_examples


def examples(
    session: Session,
    folder: Path = argument(
        "[FOLDER]", "Folder that receives examples/ and deploy/. It is created if needed.", default=Path(".")
    ),
    force: bool = switch("Also replace files that differ from the bundled ones, including those that you changed."),
) -> None:
    """Write the bundled example jobs, Grafana dashboards and Prometheus rules to a folder."""
    outcomes = write_examples(folder, force=force)
    data = {
        kind: [str(path) for path, outcome in outcomes.items() if outcome == kind]
        for kind in ("written", "unchanged", "kept")
    }
    counts = ", ".join(f"{len(paths)} {kind}" for kind, paths in data.items() if paths)
    lines = [f"files in {folder / 'examples'} and {folder / 'deploy'}: {counts}"]
    if data["kept"]:
        lines += [
            "these differ from the bundled files and were kept; --force replaces them:",
            *(f"  {path}" for path in data["kept"]),
        ]
    command = shlex.join(["fogctl", "sim", str(folder / "examples" / "digits.yaml")])
    session.out.result(data, [*lines, f"try: {command}"], wrap=False)
