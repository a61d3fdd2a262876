"""`make test-newest`: install each role's extras alone and unpinned into build/newest/ROLE, and let each role do its
job.

To save time and disk, a role inherits the libraries of a smaller role whose extras it includes, as `serve` includes
`onnx`. So no role sees a library that its own extras would not install. pytest has environments of its own, so that
none of its libraries can stand in for one that an extra forgets. Needs only the standard library.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from floors.run import ROOT, Environment, parse_options, project_table, tested_versions

FOLDER: Final = ROOT / "build" / "newest"
TESTS: Final = ("tests/newest", "tests/unit/learning/data/test_tokens.py")
ROLES: Final[dict[str, tuple[str, ...]]] = {
    "base": (),
    "numpy": (),
    "tables": ("tables",),
    "torch": ("torch",),
    "coordinator": ("coordinator",),
    "cluster": ("cluster",),
    "notify": ("notify",),
    "onnx": ("onnx",),
    "serve": ("serve",),
    "serve-text": ("serve", "text"),
    "video": ("video",),
    "export": ("export",),
    "coordinator-export": ("coordinator", "export"),
    "sensor-demo": ("sensor-demo",),
    "planner": ("planner",),
    "rl": ("rl",),
    "ui": ("ui",),
    "plot": ("plot",),
    "tensorboard": ("tensorboard",),
    "mlflow": ("mlflow",),
    "export-torch": ("export-torch",),
    "export-sklearn": ("export-sklearn",),
    "models": ("models",),
    "privacy": ("privacy",),
    "demo": ("demo",),
}
"""The extras of each role. A role follows those that it can inherit from."""
FURTHER_LIBRARIES: Final = {"numpy": ("numpy",)}
"""What a role installs beside foglearn. A node that only averages needs no extra."""
TORCH_TESTS: Final = "torch-tests"
"""The environment with both pytest and torch, in which tests/newest/test_torch.py runs other tests."""


def with_included(extras: Iterable[str], requirements: Mapping[str, list[str]]) -> set[str]:
    """Return these extras and all that they include. requirements: the table `optional-dependencies` of pyproject.toml."""
    found = set(extras)
    for line in [line for extra in found for line in requirements[extra]]:
        if included := re.fullmatch(r"foglearn\[(.*)\]", line):
            found |= with_included(included[1].split(","), requirements)
    return found


def parent_of(role: str, requirements: Mapping[str, list[str]]) -> str | None:
    """Return the largest earlier role whose extras this one includes, if possible one with torch. None for the first
    role.
    """
    extras = {name: with_included(ROLES[name], requirements) for name in ROLES}
    earlier = list(ROLES)[: list(ROLES).index(role)]
    included = [name for name in earlier if extras[name] <= extras[role] and name not in FURTHER_LIBRARIES]
    return max(included, key=lambda name: ("torch" in extras[name], len(extras[name])), default=None)


def main() -> None:
    options = parse_options("Run each role of foglearn with the newest versions of its libraries.")
    requirements, tested = project_table()["optional-dependencies"], tested_versions()
    shutil.rmtree(FOLDER, ignore_errors=True)
    pip = Environment(FOLDER / "pip", options.pip_args)
    pip.run("-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", FOLDER, *options.pip_args, ".")
    (wheel,) = FOLDER.glob("foglearn-*.whl")

    def install(
        name: str, parent: Future[Environment] | None, extras: Sequence[str], libraries: Sequence[str]
    ) -> Environment:
        environment = Environment(FOLDER / name, options.pip_args, installer=pip)
        if parent is not None:
            inherit(environment, parent.result())
        environment.install(f"{wheel}[{','.join(extras)}]" if extras else wheel, *libraries)
        return environment

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        installed: dict[str, Future[Environment]] = {}
        for role, extras in ROLES.items():
            parent = parent_of(role, requirements)
            installed[role] = pool.submit(
                install, role, installed[parent] if parent else None, extras, FURTHER_LIBRARIES.get(role, ())
            )
        test_tools = [tested["pytest"], tested["hypothesis"]]
        tests = pool.submit(install, "tests", installed["serve-text"], ["cluster"], test_tools)
        torch_tests = pool.submit(install, TORCH_TESTS, installed["models"], ["coordinator", "serve"], test_tools)
    for each in (*installed.values(), torch_tests):
        each.result()
    tests.result().run("-m", "pytest", *TESTS, *options.pytest_args)


def inherit(environment: Environment, parent: Environment) -> None:
    """Put the parent's libraries behind the environment's own. pip then installs only those that are missing, or are
    needed in another version.
    """
    further = parent.site_packages / "parent.pth"
    paths = f"{parent.site_packages}\n" + (further.read_text(encoding="utf-8") if further.exists() else "")
    (environment.site_packages / "parent.pth").write_text(paths, encoding="utf-8")


if __name__ == "__main__":
    main()
