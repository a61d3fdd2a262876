"""`fogctl architectures` describes the built-in kinds of model and the cost of each of their blocks.

A block is a named group of consecutive layers. A model can be "cut" after a block, so that its parts run on different
nodes. A custom model is one that the user's Python code builds. The commands need no coordinator, and only custom
models and `init` need torch.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import typer

from fog_common import config
from fog_common.errors import ConfigError, explain_os_error
from fogctl.commands.methods import default_text
from fogctl.jobfile import add_working_directory_to_path
from fogctl.session import Session, argument, command, option
from fogctl.show.output import format_bytes

if TYPE_CHECKING:
    from fog_learning.models import BlockFacts, ModelSpec

BLOCK_FACTS: Final = ("name", "output_shape", "parameters", "parameter_bytes", "flops", "activation_bytes")
app = typer.Typer(help="List and describe the built-in kinds of model. For trained models, see `fogctl model`.")


@command(app, "list", connects=False)
def list_(session: Session) -> None:
    """List the models that a job file can name."""
    from fog_learning.models import MODELS, NON_ZOO_MODELS

    # MODELS has the built-in architectures, and NON_ZOO_MODELS the models from sums and the pretrained ones.
    rows = [
        (name, entry.title, _parameter_defaults_text(entry.parameters))
        for name, entry in sorted((MODELS | NON_ZOO_MODELS).items())
    ]
    data = [{"name": name, "title": title, "parameters": parameters} for name, title, parameters in rows]
    session.out.table({"models": data}, ("name", "what", "parameters (default)"), rows, "no models")


@command(app, "show", connects=False)
def show(
    session: Session,
    name: str = argument(
        "NAME",
        "A model that `fogctl architectures` lists, "
        "or a custom one as package.module:Factory (needs torch on this machine).",
    ),
    input_: str | None = option(
        None, "Shape of one example (default: the model's usual shape, or 1x28x28).", "CxHxW", flag="--input"
    ),
    classes: int = option(10, "Number of classes.", min=2),
    set_: list[str] | None = option(
        None, "Set a parameter of the model, as in the job file. Repeatable.", "KEY=VALUE", flag="--set"
    ),
) -> None:
    """Show each block of a model with its output shape, parameters, forward FLOPs and activation bytes per example."""
    from fog_learning.job.detector import is_detector
    from fog_learning.job.pretrained import is_pretrained
    from fog_learning.job.sums import is_from_sums
    from fog_learning.models import MODELS, NON_ZOO_MODELS, resolve_model

    is_custom = ":" in name
    parameter_values = _parse_settings(set_ or [])
    section = {"import": name, "arguments": parameter_values} if is_custom else {"name": name, **parameter_values}
    # The layers of a model from Hugging Face depend on which one a job names.
    if is_pretrained(section) or is_detector(section):
        page = "sums" if is_from_sums(section) else "train-a-detector" if is_detector(section) else name
        raise ConfigError(
            f"model {name} has no blocks to show, since its source decides them; see `fogctl docs {page}`"
        )
    if input_ is not None:
        input_shape = _parse_shape(input_)
    elif entry := (MODELS | NON_ZOO_MODELS).get(name):
        input_shape = entry.example_shape
    else:
        input_shape = (1, 28, 28)
    spec = resolve_model(section, input_shape, classes)
    if is_custom:
        blocks, no_cut_reasons = _custom_model_facts(spec)
    else:
        blocks = spec.facts()
        no_cut_reasons = {}
    # The classifier of each early exit is listed as one more block.
    blocks += tuple(head.spec.facts()[0] for head in spec.exits)
    parameters = sum(block.parameters for block in blocks)
    flops = sum(block.flops for block in blocks)
    rows = [
        (
            block.name,
            _format_shape(block.output_shape) or "-",
            f"{block.parameters:,}",
            format_bytes(block.parameter_bytes),
            "-" if block.name in no_cut_reasons else f"{block.flops:,}",
            "no cut after it" if block.name in no_cut_reasons else format_bytes(block.activation_bytes),
        )
        for block in blocks
    ]
    parameter_bytes = sum(block.parameter_bytes for block in blocks)
    rows.append(("total", "", f"{parameters:,}", format_bytes(parameter_bytes), f"{flops:,}", ""))
    for block, reason in no_cut_reasons.items():
        session.out.note(f"after {block}: {reason}")
    data = {
        "name": name,
        "input_shape": spec.input_shape,
        "classes": classes,
        "parameters": parameters,
        "parameter_bytes": parameter_bytes,
        "flops": flops,
        "blocks": [
            {key: getattr(block, key) for key in BLOCK_FACTS} | {"no_cut": no_cut_reasons.get(block.name, "")}
            for block in blocks
        ],
    }
    session.out.table(
        data, ("block", "output", "parameters", "bytes", "FLOPs forward", "activation"), rows, "no blocks"
    )


@command(app, "init", connects=False)
def init(
    session: Session,
    file: Path = argument("JOB.yaml", "The job file."),
    to: Path = argument("FILE", "File to create, NAME.safetensors."),
    allow_model: list[str] | None = option(None, "Allow the job to import this Python module here.", "MODULE"),
) -> None:
    """Write the initial weights of a job's model to a file.

    If model.weights names this file, a node without torch can aggregate a custom model.
    """
    from fog_learning.models import is_factory_allowed
    from fog_learning.validation.job_reader import load_job

    session.allow_plugin_methods()
    job = load_job(file)
    if "registry" in job.model:
        raise ConfigError(
            f"the job takes a trained model; `fogctl model pull {job.model['registry']}` fetches its weights"
        )
    if job.trains_with_numpy:
        reason = "is computed from sums" if job.fits_from_sums else "is always trained afresh"
        raise ConfigError(
            f"{job.model['name']} {reason}, so it has no initial weights and needs no torch on any node; "
            "submit the job as it is"
        )
    if "import" in job.model and not is_factory_allowed(job.model["import"], allow_model or ()):
        raise ConfigError(
            f"the job runs the code of {job.model['import']}; if you trust it, pass --allow-model {job.model['import']}"
        )
    add_working_directory_to_path()
    try:
        from fog_learning.training.backends.base_weights import encode_full_model
        from fog_learning.training.backends.torch import TorchBackend
    except ImportError as error:
        raise ConfigError(f"creating the initial weights needs torch here: {error}") from None
    backend = TorchBackend(job, {}, 1, allow_models=allow_model or (), device="cpu")
    content = encode_full_model(backend.initial_arrays(), backend.untrained_tensors, backend.models.frozen_names())
    with explain_os_error(f"cannot write {to}"), to.expanduser().open("xb") as stream:
        stream.write(content)
    line = f"wrote {to} ({format_bytes(len(content))}); put it on every node of the job, and name it in model.weights"
    session.out.result({"file": str(to), "size_bytes": len(content)}, [line])


def _custom_model_facts(spec: ModelSpec) -> tuple[tuple[BlockFacts, ...], dict[str, str]]:
    """Measure the blocks of a custom model, whose module may also be in the working directory.

    Returns the blocks' sizes and costs, and for each block after which the model cannot be cut, the reason. Raises
    ConfigError if torch is missing.
    """
    add_working_directory_to_path()
    try:
        from fog_learning.models.build import build_module
        from fog_learning.models.module_cuts import survey_cuts
    except ImportError as error:
        raise ConfigError(f"{spec.factory}: showing a custom model needs torch here: {error}") from None
    return survey_cuts(build_module(spec), spec.input_shape)


def _parse_shape(text: str) -> tuple[int, ...]:
    """Parse a shape such as '1x28x28' into (1, 28, 28)."""
    parts = text.lower().split("x")
    if not 1 <= len(parts) <= 3 or not all(
        part.isascii() and part.isdigit() and 0 < int(part) < 100_000 for part in parts
    ):
        raise ConfigError(f"--input {text!r} is not a shape; expected 1 to 3 sizes such as 64, or 1x28x28")
    return tuple(int(part) for part in parts)


def _parse_settings(pairs: list[str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not equals or not key.isidentifier():
            raise ConfigError(f"--set {pair!r}: expected KEY=VALUE, such as hidden=[64]")
        # Parse the value as YAML, like one in a job file. The second argument is the source that errors name.
        values.update(config.compose(f"{key}: {value}", f"--set {pair}").root)
    return values


def _parameter_defaults_text(struct_type: Any) -> str:
    return " ".join(
        f"{field.name}={default_text(field, '(required)')}"
        for field in msgspec.structs.fields(struct_type)
        if field.name != "base"  # describes pretrained weights, and is filled in when the job is submitted
    )


def _format_shape(shape: tuple[int, ...]) -> str:
    return "x".join(map(str, shape))
