"""`fog_learning.load` returns a result as a module that scales its inputs, or raises a clear error."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

import fog_learning
from fog_common.errors import ConfigError, Refused
from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.data.inputs import Inputs, Scale
from fog_learning.core.torch_weights import Weights, encode
from fog_learning.models import ModelSpec, is_factory_allowed, resolve_model
from fog_learning.models.build import build_module
from support.shipped import importing_pids, module_file

MLP: dict[str, Any] = {"name": "mlp", "hidden": [4]}


def write_result_file(
    folder: Path,
    inputs: Inputs,
    outputs: int = 2,
    without: str = "none",
    made: dict[str, Any] = MLP,
    model: dict[str, Any] = MLP,
    **card: Any,
) -> tuple[Path, torch.nn.Module]:
    """Write a job's result, and return the file and its module without input scaling.

    `without` names a block to omit. The weights are those of the model `made`, while the card describes `model`.
    """
    module = build_module(resolve_model(made, inputs.shape, outputs), seed=1)
    weights = Weights({name: tensor for name, tensor in module.state_dict().items() if not name.startswith(without)})
    text = msgspec.json.encode(ModelCard(job="j", model=model, outputs=outputs, inputs=inputs, **card)).decode()
    file = folder / "j.safetensors"
    file.write_bytes(b"".join(tensors.replace_metadata(encode(weights), {MODEL_CARD_KEY: text})))
    return file, module


def test_pictures_are_scaled_by_channel(tmp_path: Path):
    file, module = write_result_file(tmp_path, Inputs((3, 2, 2), (10.0, 20.0, 30.0), (1.0, 2.0, 3.0)))
    model, pictures = fog_learning.load(file), torch.randint(0, 256, (5, 3, 2, 2), dtype=torch.uint8)
    shift, divide = torch.tensor([10.0, 20.0, 30.0]), torch.tensor([1.0, 2.0, 3.0])
    assert torch.allclose(model(pictures), module((pictures - shift[:, None, None]) / divide[:, None, None]), atol=1e-5)
    assert (model.classes, model.features, model.training) == (("0", "1"), (), False)
    with pytest.raises(ValueError, match=r"takes rows of shape \(3, 2, 2\), these have \(3, 4\)"):
        model(torch.zeros(5, 3, 4))


def test_a_regression_answers_in_the_unit_of_its_target(tmp_path: Path):
    file, module = write_result_file(
        tmp_path, Inputs((2,), (0.0,), (1.0,), (1e5,), (50.0,), ("a", "b")), outputs=1, loss="mse"
    )
    model, rows = fog_learning.load(file), torch.rand(5, 2)
    assert torch.allclose(model(rows), module(rows).double() * 50 + 1e5)
    assert (model.classes, model.features) == ((), ("a", "b"))


def test_a_regression_module_may_output_one_scalar_per_row(tmp_path: Path):
    inputs, model = Inputs((2,), (0.0,), (1.0,), (1e5,), (50.0,)), {"import": "support.own_models:Level"}
    file, module = write_result_file(tmp_path, inputs, 1, made=model, model=model, loss="mse")
    rows = torch.rand(5, 2)
    assert torch.allclose(
        fog_learning.load(file, allow_models=["support.own_models"])(rows), module(rows).double()[:, None] * 50 + 1e5
    )


def test_a_result_with_per_node_scales_needs_the_node_argument(tmp_path: Path):
    scales = {"pi-1": Scale((5.0,), (2.0,)), "pi-2": Scale((7.0,), (1.0,))}
    file, module = write_result_file(tmp_path, Inputs((2,)), scale="per_node", scales=scales)
    rows = torch.rand(5, 2)
    assert torch.allclose(fog_learning.load(file, node="pi-1")(rows), module((rows - 5) / 2), atol=1e-6)
    with pytest.raises(ConfigError, match=r"data\.scale: per_node.*known: pi-1, pi-2"):
        fog_learning.load(file)


def test_a_module_that_cannot_be_imported_is_named(tmp_path: Path):
    file, _ = write_result_file(tmp_path, Inputs((2,), (0.0,), (1.0,)), model={"import": "nowhere.at_all:Net"})
    with pytest.raises(ConfigError, match=r"nowhere\.at_all:Net cannot be imported here.*PYTHONPATH"):
        fog_learning.load(file, allow_models=["nowhere.at_all"])


def test_a_file_runs_no_code_that_the_user_did_not_allow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """torch.hub.load, for one, would fetch and run whatever the file names."""
    (tmp_path / "stranger.py").write_text("import pathlib\npathlib.Path(__file__).with_name('ran').touch()\n")
    monkeypatch.syspath_prepend(tmp_path)
    file, _ = write_result_file(
        tmp_path, Inputs((2,), (0.0,), (1.0,)), model={"import": "stranger:Net", "arguments": {"a": 1}}
    )
    for allowed in ((), ("strange",), ("stranger:Other",)):
        with pytest.raises(Refused, match=r"stranger:Net.*--allow-model stranger"):
            fog_learning.load(file, allow_models=allowed)
    assert not (tmp_path / "ran").exists()


def test_a_card_that_describes_a_huge_model_is_refused_before_allocation(tmp_path: Path):
    file, _ = write_result_file(tmp_path, Inputs((2,), (0.0,), (1.0,)), model={"name": "mlp", "hidden": [10**12]})
    with pytest.raises(
        ConfigError,
        match=r"its weights do not fit model mlp here: fc1\.linear\.bias is \(4,\), the model has \(1000000000000,\)",
    ):
        fog_learning.load(file)


def test_a_result_without_some_blocks_names_them(tmp_path: Path):
    file, _ = write_result_file(tmp_path, Inputs((2,), (0.0,), (1.0,)), without="fc1")
    with pytest.raises(ConfigError, match="lacks blocks of model mlp: fc1; each node has its own"):
        fog_learning.load(file)


def test_files_that_are_not_job_results_are_refused(tmp_path: Path):
    file = tmp_path / "a.safetensors"
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        fog_learning.load(file)
    file.write_bytes(b"no tensors at all")
    with pytest.raises(ConfigError, match="is not the result of a job"):
        fog_learning.load(file)
    file.write_bytes(encode(Weights({"w": torch.ones(2)})))
    with pytest.raises(ConfigError, match="does not describe its model"):
        fog_learning.load(file)


def test_an_allowed_module_admits_its_models_and_not_what_it_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """`our:system` would run a command; so would any other callable that the module happens to know."""
    (tmp_path / "our.py").write_text(
        "from os import system\nfrom subprocess import Popen, run\nfrom functools import partial\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    ran = tmp_path / "ran"
    for name, arguments in {
        "system": {"command": f"touch {ran}"},
        "run": {"args": ["touch", str(ran)]},
        "Popen": {"args": ["touch", str(ran)]},
    }.items():
        spec = ModelSpec(f"our:{name}", (2,), 2, factory=f"our:{name}", arguments=arguments)
        with pytest.raises(
            ConfigError, match=r"neither a torch\.nn\.Module nor a function of that module's own package"
        ):
            build_module(spec)
    assert not ran.exists()


def test_a_module_may_be_allowed_by_the_digest_of_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    file = tmp_path / "dated.py"
    file.write_text("raise SystemExit('not to be run')\n")
    monkeypatch.syspath_prepend(tmp_path)
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    for name in ("dated", "dated:Net"):
        assert is_factory_allowed("dated:Net", [f"{name}@{digest}"])
        assert not is_factory_allowed("dated:Net", [f"{name}@{digest[::-1]}"])
    file.write_text("raise SystemExit('changed')\n")
    assert not is_factory_allowed("dated:Net", [f"dated@{digest}"])
    with pytest.raises(Refused, match=f"not the one .* SHA-256 is {hashlib.sha256(file.read_bytes()).hexdigest()}"):
        resolve_model({"import": "dated:Net"}, (2,), 2, [f"dated@{digest}"])


def test_a_shipped_module_runs_only_if_an_identical_file_is_allowed(tmp_path: Path):
    source, module = module_file(tmp_path)
    weights = Weights(
        {"first.1.weight": torch.zeros(16, 64), "first.1.bias": torch.zeros(16), "last.weight": torch.zeros(2, 16)}
    )
    weights["last.bias"] = torch.tensor([1.0, 2.0])
    card = ModelCard(
        job="j", model={"module": msgspec.to_builtins(module)}, outputs=2, inputs=Inputs((64,), (0.0,), (1.0,))
    )
    file, other = tmp_path / "j.safetensors", tmp_path / "other.py"
    file.write_bytes(
        b"".join(tensors.replace_metadata(encode(weights), {MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))
    )
    other.write_bytes(source.read_bytes() + b"\n")
    for allowed, reason in (
        ([], "model pull gait:1"),
        (["gait", "gait:1", "gait:Net"], "--allow-model FILE.py"),
        ([str(other)], "altered"),
    ):
        with pytest.raises(Refused, match=reason):
            fog_learning.load(file, allow_models=allowed)
    assert not importing_pids(tmp_path)
    assert fog_learning.load(file, allow_models=[str(other), str(source)])(torch.ones(1, 64)).tolist() == [[1.0, 2.0]]
