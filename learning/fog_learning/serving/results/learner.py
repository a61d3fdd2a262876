"""Loads the trained weights of a job that ran a Learner.

The model card names the Learner's code. To turn the weights into a model, that code is imported into the caller's
process, usually from the project. This module does not import torch, and runs no code that the caller has not allowed.
"""

from __future__ import annotations

import importlib
import importlib.util
import random
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib.machinery import PathFinder
from os import chdir, environ
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import ModelCard
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import check_base_digest
from fog_learning.job.learner import LearnerSection
from fog_learning.job.registry_model import card_learner
from fog_learning.models import is_factory_allowed
from fog_learning.training.learner import Context, Learner, describe, full_model
from fog_learning.training.process.child import InterfaceViolation, build_learner
from fog_learning.training.process.project_modules import is_user_file


class _LocalContext(Context):
    """Finds data sets and weights for a Learner, with errors that say what to do on a computer without an agent."""

    def data(self, name: str) -> Path:
        try:
            return super().data(name)
        except ConfigError:
            raise ConfigError(
                f"the Learner asks for the data set {name}, which is not found here; pass datasets={{{name!r}: "
                "PATH} to load, or let the Learner open its data on first use instead of in its constructor"
            ) from None

    def weights(self, name: str) -> Path:
        try:
            return super().weights(name)
        except ConfigError:
            raise ConfigError(
                f"the Learner asks for the weights {name}, which are not found here; pass weights={{{name!r}: "
                "PATH} to load (`fogctl model pull` fetches those of the registry)"
            ) from None


def load_learner(
    path: Path,
    card: ModelCard,
    allow_models: Collection[str],
    project: str | Path | None,
    datasets: Mapping[str, str | Path],
    weights: Mapping[str, str | Path],
) -> Any:
    """Return the result as the Learner's module if the caller trusts its code, and otherwise as arrays.

    See `fog_learning.load` for the arguments and errors.
    """
    arrays = dict(Arrays.decode(bytearray(path.read_bytes())))
    section = card_learner(card) if project is not None or allow_models else None
    if section is None or section.flower:  # a Flower client has no module
        return arrays
    if project is None and not is_factory_allowed(section.factory, allow_models):
        raise Refused(
            f"{path} is the result of the Learner {section.factory}, which allow_models does not name; "
            "add it, or pass project=FOLDER"
        )
    with open_learner(path, card, section, project, allow_models, datasets, weights) as learner:
        _, description = describe(learner, arrays)
        if not description["has_module"]:
            return arrays
        # The base is the frozen weights that the result leaves out. They must be the same here as in the job.
        check_base_digest(str(path), card, description["base"])
        module = full_model(learner, arrays)
        if hasattr(module, "register_forward_pre_hook"):  # a torch module
            from fog_learning.serving.results.file_inputs import enable_file_inputs

            enable_file_inputs(module, learner)  # lets it take image or sound files instead of tensors
        return arrays if module is None else module


@contextmanager
def open_learner(
    path: Path,
    card: ModelCard,
    section: LearnerSection,
    project: str | Path | None,
    allow_models: Collection[str] = (),
    datasets: Mapping[str, str | Path] | None = None,
    weights: Mapping[str, str | Path] | None = None,
) -> Iterator[Learner]:
    """Build the Learner of a result, with the project as the working directory inside the `with` block.

    `section` is the part `learner` of the job's file. It names the code as "module:name", either in `factory` or, for a
    client of the Flower framework, in `flower`. `reference` is whichever is set. See `fog_learning.load` for the
    errors.
    """
    data_folder = environ.get("FOGLEARN_DATA", "")
    context = _LocalContext(
        slot=0,
        slots=1,
        seed=card.seed or 0,
        device="cpu",
        central=False,  # True would make it the evaluator of a whole job
        datasets={name: _absolute_path(location) for name, location in (datasets or {}).items()},
        weight_files={name: _absolute_path(location) for name, location in (weights or {}).items()},
        data_folder=data_folder and _absolute_path(data_folder),
    )
    folder = None if project is None else Path(project).expanduser().resolve()
    with ExitStack() as stack:
        _restore_random_state_on_exit(stack)
        if folder is not None:
            stack.enter_context(_project_on_path(folder, section.reference, allow_models))
            stack.callback(chdir, Path.cwd())
            chdir(folder)  # as in the Learner's own process
        stack.callback(setattr, sys, "argv", sys.argv)
        sys.argv = [section.reference]  # the Learner's code must not see the caller's command line
        try:
            factory = _flower_factory(section, folder) if section.flower else _import_factory(section.factory, folder)
            learner = build_learner(factory, context, section.arguments)
        except InterfaceViolation as error:
            raise ConfigError(f"{path}: {error}") from None
        yield learner


def _absolute_path(location: str | Path) -> str:
    return str(Path(location).expanduser().absolute())


def _flower_factory(section: LearnerSection, project: Path | None) -> Callable[..., Any]:
    from fog_learning.training.flower.client import FlowerLearner

    module, _, name = section.flower.partition(":")
    client = getattr(importlib.import_module(module), name)
    return lambda context, **arguments: FlowerLearner(context, client, arguments, section.config, str(project or ""))


@contextmanager
def _project_on_path(project: Path, reference: str, allow_models: Collection[str]) -> Iterator[None]:
    """Put the project first on sys.path.

    A result file can name any module, so the module must belong to the project or be explicitly allowed.
    """
    if not project.is_dir():
        raise ConfigError(f"project: {project} is not a folder; give the one that holds the code of {reference}")
    importlib.invalidate_caches()
    top_package = reference.partition(":")[0].partition(".")[0]
    sys.path.insert(0, str(project))
    try:
        if PathFinder.find_spec(top_package, [str(project)]) is not None:
            _check_origin(top_package, project)
        elif not is_factory_allowed(reference, allow_models):
            raise Refused(
                f"project: {project} has no module {top_package}, which holds the result's Learner {reference}; "
                "give the job's project folder, or if the module is installed and you trust it, "
                f"allow_models=[{reference.partition(':')[0]!r}]"
            )
        yield
    finally:
        sys.path.remove(str(project))


def _check_origin(top_package: str, project: Path) -> None:
    """Raise ConfigError if importing this name would give a module from outside the project."""
    try:
        spec = importlib.util.find_spec(top_package)
    except ValueError:  # it is imported, and has no spec
        spec = None
    locations = (
        list(spec.submodule_search_locations or [str(spec.origin) if spec.has_location else ""]) if spec else [""]
    )
    if not all(location and Path(location).parent.resolve() == project for location in locations):
        origin = locations[0] or "built in"
        raise ConfigError(
            f"project: this process has another module named {top_package} "
            f"({origin}) than the one in {project}; "
            "load the result in a new process"
        )


def _import_factory(reference: str, project: Path | None) -> Callable[..., Any]:
    """Import a Learner class, or a function defined in the project or in the named module's package.

    Anything that the module only imports from elsewhere, such as os.system, is not trusted.
    """
    module, _, name = reference.partition(":")
    try:
        factory = getattr(importlib.import_module(module), name, None)
    except ImportError as error:
        raise ConfigError(
            f"the Learner {reference} cannot be imported here: {error}; install what it needs, or load only the arrays"
        ) from error
    if isinstance(factory, type) and issubclass(factory, Learner):
        return factory
    if isinstance(factory, FunctionType):
        in_project = project is not None and is_user_file(factory.__code__.co_filename, str(project))
        if in_project or factory.__module__.partition(".")[0] == module.partition(".")[0]:
            return factory
    raise ConfigError(
        f"module {module} has no Learner {name}, and no function of its own by that name; "
        "use the code with which the job ran"
    )


def _restore_random_state_on_exit(stack: ExitStack) -> None:
    """The caller keeps its global random generators, although building a Learner seeds them."""
    stack.callback(random.setstate, random.getstate())
    stack.callback(np.random.set_state, np.random.get_state())
    if torch := sys.modules.get("torch"):
        gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else []
        stack.enter_context(torch.random.fork_rng(devices=gpus))
