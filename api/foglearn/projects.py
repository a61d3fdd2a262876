"""Ships a job's project, a folder with the user's own code, to the coordinator, from which the nodes fetch it.

The code is a Learner or a Strategy (the aggregation on the server). This module selects the files, checks them, and
signs and uploads their archive. It never runs them.
"""

from __future__ import annotations

import os
import re
import warnings
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_common.crypto.code_signing import sign_code
from fog_common.errors import ConfigError
from fog_common.files.project_archive import is_safe_name, pack
from fog_common.files.store import stored_file
from fog_common.wire.files.projects import (
    MAX_NAME_BYTES,
    MAX_PROJECT_BYTES,
    MAX_PROJECT_FILES,
    ShippedProject,
    entry_point,
)
from fog_common.wire.text import format_list
from foglearn.client import Client
from foglearn.files import upload
from foglearn.keys import read_key
from foglearn.long_work import Log

IGNORE_FILE: Final = ".fogignore"
DEFAULT_IGNORE_PATTERNS: Final = (
    *(".*", "__pycache__/", "*.pyc", "*.egg-info/", "*~", "*.ipynb", "*.log"),
    *("*.safetensors", "*.onnx", "*.pt", "*.pth", "*.ckpt", "/outputs/", "/runs/", "/mlruns/", "/wandb/"),
)
"""The patterns that apply before those of the ignore file, which can override them with `!`."""
SECRET_FILE_PATTERNS: Final = (
    *("*.key", "*.p12", "*.pfx", "*.env", "*password", "*.token"),
    *("fogctl*.yaml", "coordinator.yaml", "fleet*.tgz"),
)
"""Files that are never shipped. Nor is any file that contains a private key in PEM format."""
_DATA_FILE: Final = re.compile(
    r"(?i)\.(csv|tsv|jsonl|ndjson|parquet|xlsx?|np[yz]|h5|db|sqlite|gz|zip|jpe?g|png|bmp|tiff?|webp|wav|mp4)$"
)
"""Files that probably hold examples. Every operator and node can read a project, so the ignore file must ask for them."""
LARGEST_FILES_SHOWN: Final = 3
_PRIVATE_KEY: Final = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----(\s|\\n)+[A-Za-z0-9]")
_JOB_KEYS: Final = [re.compile(rb"^(%s)\s*:" % key, re.MULTILINE) for key in (b"method", b"learner|strategy")]
"""A YAML file in which all of these top-level keys occur is taken for a job file."""


def ship_projects(
    client: Client, spec: dict[str, Any], key: Path | None = None, unsigned: bool = False, log: Log = lambda text: None
) -> dict[str, Any]:
    """Upload the project folders of a job, unless the coordinator has these files already.

    Args:
        client: The connection of a user who may submit jobs.
        spec: A checked job. One without `learner.project` and `strategy.project` is returned as it is.
        key: File of the private key that signs the project; by default that of the client's settings.
        unsigned: Do not sign: the project then runs only on nodes that are configured to trust its hash.
        log: Receives messages on the links, keys and data files that are left out.

    Returns:
        The job to submit, with the key `shipped` in place of each folder.

    Raises:
        ConfigError: The folder is too large or has a syntax error, or there is no key. Nothing was sent.
        FogError: The upload failed.
    """
    sections = {name: spec[name] for name in ("learner", "strategy") if (spec.get(name) or {}).get("project")}
    if not sections:
        return spec
    if key and unsigned:
        raise ConfigError("--unsigned and --key exclude each other")
    files_by_folder: dict[Path, dict[str, bytes]] = {}
    archives = {}
    shipped = {}
    for name, section in sections.items():
        folder = Path(section["project"]).expanduser()
        project_entry_point = entry_point(section, name)
        if folder not in files_by_folder:
            files_by_folder[folder] = _without_data(folder, project_files(folder, log, name), log)
            archives[folder] = pack(files_by_folder[folder])
        _check_entry(folder, project_entry_point, files_by_folder[folder], name)
        # The job refers to the archive only by its digest and size.
        project = ShippedProject(file=stored_file(archives[folder]), entry=project_entry_point)
        if not unsigned:
            project = sign_code(project, read_key(key or client.settings.signing_key))
        shipped[name] = {
            **{section_key: value for section_key, value in section.items() if section_key != "project"},
            "shipped": msgspec.to_builtins(project),
        }
    for archive in archives.values():
        upload(client, archive)
    return {**spec, **shipped}


def project_files(folder: Path, log: Log = lambda text: None, section: str = "learner") -> dict[str, bytes]:
    """Read the files of a project that are shipped to the nodes.

    Args:
        log: Receives a message for each symbolic link and key file that is left out.
        section: The job's section that names the folder, for errors.

    Returns:
        Their contents, by path inside the folder.

    Raises:
        ConfigError: The folder cannot be read, is too large, or has a Python file with a syntax error or a private key.
    """
    try:
        folder = folder.resolve()
        sizes = _file_sizes(folder, log, section)
        files = {name: (folder / name).read_bytes() for name in sizes}
    except OSError as error:
        raise ConfigError(f"{section}.project: cannot read {error.filename or folder}: {error.strerror}") from None
    for name, content in list(files.items()):
        if _PRIVATE_KEY.search(content):
            if name.endswith(".py"):
                raise ConfigError(
                    f"{folder / name} holds a private key, which is never shipped; "
                    f"remove it, or name the file in {IGNORE_FILE}"
                )
            log(f"{name} is not shipped: it holds a private key")
            del files[name]
        elif name.endswith(".py"):
            _check_syntax(folder / name, content)
        elif name.endswith((".yaml", ".yml")) and all(key.search(content) for key in _JOB_KEYS):
            # Job files are left out, so that variants of a job share one project.
            del files[name]
    return files


def _without_data(folder: Path, files: dict[str, bytes], log: Log) -> dict[str, bytes]:
    patterns = ["!/sample.csv", *_own_patterns(folder)]  # the made-up rows of the template `table`
    data = {name for name in files if _DATA_FILE.search(name) and _is_ignored(name, False, patterns, default=True)}
    if data:
        log(
            f"data files are not shipped ({format_list(sorted(data), 3)}); if every operator and node may read one, "
            f"add a line such as !{min(data)} to {folder / IGNORE_FILE}"
        )
    return {name: content for name, content in files.items() if name not in data}


def _own_patterns(folder: Path) -> list[str]:
    ignore_file = folder / IGNORE_FILE
    lines = ignore_file.read_text(encoding="utf-8-sig", errors="replace").splitlines() if ignore_file.is_file() else []
    return [line.strip() for line in lines if line.strip() and not line.startswith("#")]


def _file_sizes(folder: Path, log: Log, section: str) -> dict[str, int]:
    """Return the size of each file to ship, by path, without opening them. Raise ConfigError if a limit is exceeded."""
    patterns = [*DEFAULT_IGNORE_PATTERNS, *_own_patterns(folder)]
    advice = f"name what the nodes do not need in {folder / IGNORE_FILE}"
    sizes: dict[str, int] = {}
    for name, size in _walk(folder, folder, patterns, log):
        if not is_safe_name(name):
            raise ConfigError(
                f"{section}.project: the path {name!r} is longer than {MAX_NAME_BYTES} B or has unsupported "
                f"characters; rename it, or {advice}"
            )
        sizes[name] = size
        if len(sizes) > MAX_PROJECT_FILES:
            top_folders = Counter(path.partition("/")[0] + "/" if "/" in path else "./" for path in sizes)
            top_folder, _ = top_folders.most_common(1)[0]
            raise ConfigError(
                f"{section}.project: {folder} has more than {MAX_PROJECT_FILES} files, "
                f"most of them in {top_folder}; {advice}"
            )
    if (total := sum(sizes.values())) > MAX_PROJECT_BYTES:
        largest = ", ".join(
            f"{name} ({size / 1e6:.1f} MB)" for name, size in Counter(sizes).most_common(LARGEST_FILES_SHOWN)
        )
        raise ConfigError(
            f"{section}.project: {folder} has {total / 1e6:.1f} MB, "
            f"and at most {MAX_PROJECT_BYTES / 1e6:g} MB are shipped. The largest files are {largest}; {advice}. "
            "Data belongs on the nodes, and weights in the registry (learner.weights)"
        )
    return sizes


def _walk(root: Path, folder: Path, patterns: list[str], log: Log) -> Iterator[tuple[str, int]]:
    """Yield the path relative to `root` and the size of each file to ship. Virtual environments are skipped."""
    with os.scandir(folder) as scan:
        entries = {entry.name: entry for entry in scan}
    for _, entry in sorted(entries.items()):
        path = Path(entry.path)
        name = path.relative_to(root).as_posix()
        # A job's result is saved as JOB.safetensors with its metrics in JOB.json.
        is_result = path.suffix == ".json" and f"{path.stem}.safetensors" in entries
        if _is_ignored(name, os.path.isdir(path), patterns, is_result):
            continue
        target = Path(os.path.realpath(path)) if entry.is_symlink() else path
        if entry.is_symlink() and not (target.is_relative_to(root) and os.path.isfile(target)):
            log(f"{name} is not shipped: it is a link to something other than a file of the project")
        elif entry.is_dir():
            if not any(os.path.exists(path / marker) for marker in ("pyvenv.cfg", "conda-meta")):
                yield from _walk(root, path, patterns, log)
        elif any(fnmatchcase(file.name, secret) for file in (path, target) for secret in SECRET_FILE_PATTERNS):
            log(f"{name} is not shipped: such files hold keys or passwords")
        elif entry.is_file():
            yield name, entry.stat().st_size


def _is_ignored(name: str, is_folder: bool, patterns: list[str], default: bool) -> bool:
    """Whether a path is ignored. The last matching pattern decides, and `default` applies if none matches.

    A pattern with a slash before its end is matched against the full path, and any other against the last component.
    """
    for line in reversed(patterns):
        pattern = line.removeprefix("!").removesuffix("/")
        subject = name if "/" in pattern else name.rpartition("/")[2]
        applies = is_folder or not line.endswith("/")
        if applies and fnmatchcase(subject, pattern.removeprefix("/")):
            return not line.startswith("!")
    return default


def _check_syntax(path: Path, source: bytes) -> None:
    try:
        with warnings.catch_warnings(action="ignore"):
            compile(source, str(path), "exec", dont_inherit=True)
    except SyntaxError as error:
        raise ConfigError(f"{path}:{error.lineno or 1}: {type(error).__name__}: {error.msg}") from None
    except (ValueError, RecursionError, MemoryError) as error:
        raise ConfigError(f"{path} is not Python: {error}") from None


def _check_entry(folder: Path, entry: str, files: dict[str, bytes], section: str) -> None:
    """Raise ConfigError if the module of an entry point, such as "import train:Mine", exists but is not shipped."""
    module_path = entry.partition(" ")[2].partition(":")[0].replace(".", "/")
    for name in (f"{module_path}.py", f"{module_path}/__init__.py"):
        if name not in files and os.path.lexists(folder / name):
            raise ConfigError(
                f"{section}: {folder / name} would not be shipped, "
                f"because it is ignored ({IGNORE_FILE}) or a link out of the folder"
            )
