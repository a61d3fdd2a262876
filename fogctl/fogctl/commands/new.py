"""`fogctl new` creates a project for the user's training code, by copying one of the bundled examples."""

from __future__ import annotations

import contextlib
import re
from enum import StrEnum
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.text import path_argument
from fogctl.session import Session, argument, option
from foglearn.bundled_files import examples_folder


class Template(StrEnum):
    TORCH = "torch"
    LORA = "lora"
    SKLEARN = "sklearn"
    TABLE = "table"


TEMPLATE_FILES: Final = {
    Template.TORCH: ("photos", "federated.py", "sample.py"),
    Template.LORA: ("lora", "lora.py"),
    Template.SKLEARN: ("sklearn", "linear.py"),
    Template.TABLE: ("table", "table.py", "sample.csv"),
}
"""For each template, the example's folder, the file with the training code, and any other files besides job.yaml."""
TEMPLATE_PACKAGES: Final = {
    Template.TORCH: "torch pillow",
    Template.LORA: "torch transformers peft",
    Template.SKLEARN: "scikit-learn",
    Template.TABLE: "torch",
}


def new(
    session: Session,
    folder: Path = argument("NAME", "A new or empty folder. The job is named after it."),
    template: Template = option(
        Template.TORCH,
        "Starting point: torch (images), lora (a language model), sklearn (no torch) or table (a CSV file).",
    ),
) -> None:
    """Create a project for your own training code. It runs unchanged on sample data."""
    import yaml

    folder = folder.expanduser()
    example, code_file, *other_files = TEMPLATE_FILES[template]
    file_names = ("job.yaml", code_file, *other_files)
    files = {name: (examples_folder() / example / name).read_text(encoding="utf-8") for name in file_names}
    # A job's name has at most 32 lower-case letters, digits and hyphens.
    job_name = re.sub(r"[^a-z0-9]+", "-", folder.absolute().name.lower()).strip("-")[:32] or example
    files["job.yaml"] = files["job.yaml"].replace(f"\nname: {example}\n", "\n" + yaml.safe_dump({"name": job_name}))
    _write_project(folder, files)
    job_path = path_argument(folder / "job.yaml")
    lines = [
        f"wrote {', '.join(files)} to {folder}",
        f"it needs these packages wherever it trains: {TEMPLATE_PACKAGES[template]}",
        f"try it on this machine:  fogctl sim {job_path}",
        f"run it on your fleet:    fogctl submit {job_path}",
        "  (nodes run only code whose key they trust: see `fogctl model key --help`)",
        f"then make it yours: the code is in {code_file},",
        "and `data` in job.yaml replaces the sample data",
    ]
    session.out.result({"folder": str(folder), "template": template.value, "files": list(files)}, lines, wrap=False)


def _write_project(folder: Path, files: dict[str, str]) -> None:
    """Write all of the files or none of them. An existing file is never overwritten."""
    written: list[Path] = []
    try:
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ConfigError(f"{folder} exists and is not an empty folder; choose another name")
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            with open(folder / name, "x", encoding="utf-8") as file:
                written.append(folder / name)
                file.write(text)
    except OSError as error:
        for path in written:
            with contextlib.suppress(OSError):
                path.unlink()
        raise ConfigError(f"cannot write {error.filename or folder}: {error.strerror}; choose another place") from None
