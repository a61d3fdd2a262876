"""The docs name files and modules that exist, and the code points to pages that exist. `make site` checks the rest."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

import foglearn
from fog_learning.job.sections import JobFile
from foglearn import manual
from support.pages import DOCS
from support.source import PACKAGES, ROOT, product_modules

CHECKED: Final = ("README.md", "CONTRIBUTING.md", "docs/design/architecture.md", "docs/design/recovery.md")
"""The pages that name the source. MkDocs checks the links of all pages in docs."""
FOLDERS: Final = (
    "agent",
    "api",
    "bench",
    "common",
    "coordinator",
    "deploy",
    "docs",
    "examples",
    "fogctl",
    "learning",
    "sim",
    "systemd",
    "testkit",
    "tests",
    "tools",
)
GENERATED: Final = ("bench/results/", "build/")
"""Written by a run, not part of the repository."""
PUBLIC: Final = {f"foglearn.{name}" for name in (*foglearn.__all__, "methods")}
"""Names of the public package, and the group of entry points."""


def prose(text: str) -> str:
    return re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)


def links(text: str) -> set[str]:
    """Targets of links to files, without the place within them."""
    return {
        target.partition("#")[0] for target in re.findall(r"\]\(([^)\s]+)\)", prose(text)) if "://" not in target
    } - {""}


def missing(text: str, folder: Path) -> list[str]:
    """Links, paths and modules in a Markdown text that lead nowhere. folder: where the text lies."""
    wrong = [target for target in links(text) if not (folder / target).exists()]
    spans = re.findall(r"`([^`\n]+)`", prose(text))
    for path in [
        span
        for span in spans
        if re.fullmatch(r"[\w./-]+", span) and (span.endswith(".py") or "/" in span) and not span.startswith(GENERATED)
    ]:
        known = path.partition("NAME")[0]  # stands for any name
        is_full_path = path.startswith(tuple(f"{name}/" for name in FOLDERS))
        short = any(f"/{known}" in f"/{module.path}" for module in product_modules().values())
        if not ((ROOT / known).exists() if is_full_path else short or (path[0] == "/")):
            wrong.append(path)
    for name in [
        span.removesuffix(".*")
        for span in spans
        if span.startswith(tuple(f"{package}." for package in PACKAGES.values()))
    ]:
        if name not in product_modules() and name.partition("(")[0] not in PUBLIC:
            wrong.append(name)
    for place, names in re.findall(r"`([\w/]+/)` \((`\w+`(?:, `\w+`)*)\)", text):  # a folder and some of its modules
        wrong += [f"{place}{name}" for name in re.findall(r"\w+", names) if not any((ROOT / place).glob(f"{name}*"))]
    for package, names in re.findall(
        r"`(fog_\w+)\.\w+`((?:, `[a-z.]+`)+)", text
    ):  # modules of the package that the first one names
        wrong += [
            f"{package}.{name}"
            for name in re.findall(r"[a-z.]+", names)
            if f"{package}.{name}" not in product_modules()
        ]
    return wrong


@pytest.mark.parametrize("path", CHECKED)
def test_links_paths_and_modules_in_the_documentation_exist(path: str) -> None:
    file = ROOT / path
    assert missing(file.read_text(encoding="utf-8"), file.parent) == []


def test_the_reference_has_every_section_of_a_job_and_every_public_name() -> None:
    page = (DOCS / "reference/job-file.md").read_text(encoding="utf-8")
    assert re.findall(r"^## (.*)", page, re.MULTILINE) == list(JobFile.__struct_encode_fields__)
    assert "| `train.lr` | `0.1` |" in page and "| `rounds.mode` |" in page
    page = (DOCS / "reference/python.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^::: foglearn\.(\w+)", page, re.MULTILINE)) == foglearn.__all__


def test_pointers_in_code_and_messages_lead_to_pages() -> None:
    folders = [ROOT / name for name in FOLDERS if name not in ("docs", "tests")]
    kinds = (".py", ".yaml", ".yml", ".conf", ".service", ".json", ".xml", ".1", "")
    files = [file for folder in folders for file in folder.rglob("*") if file.suffix in kinds and file.is_file()]
    text = "\n".join(
        file.read_text(encoding="utf-8", errors="replace")
        for file in (*files, ROOT / "pyproject.toml", ROOT / "README.md")
    )
    # docs/protocol is Triton's
    paths, names = (
        set(re.findall(r"(?<![\w/])docs/(?!protocol/)[\w/-]+\.md", text)),
        set(re.findall(r"`fogctl docs ([a-z][\w/-]*)`", text)),
    )
    assert paths and [path for path in paths if not (ROOT / path).is_file()] == []
    assert names and all(manual.find_page(name) for name in names)


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("[a](docs/none.md) [b](docs/design/adr/#top) [c](#words)", ["docs/none.md"]),
        ("`common/fog_common/none.py` `common/fog_common/ids.py`", ["common/fog_common/none.py"]),
        ("`worker/none.py` `worker/core.py` `methods/NAME/`", ["worker/none.py"]),
        ("`fog_common.none` `fog_common.ids` `fog_learning.methods.*`", ["fog_common.none"]),
        (
            "`coordinator/fog_coordinator/planning/` (`roster`, `planner`)",
            ["coordinator/fog_coordinator/planning/roster"],
        ),
        ("`fog_coordinator.core`, `none`, `shell.app`", ["fog_coordinator.none"]),
        ("```\n`common/none.py`\n```\n", []),
    ],
)
def test_the_checker_finds_missing_links_paths_and_modules(text: str, wrong: list[str]) -> None:
    assert missing(text, ROOT) == wrong
