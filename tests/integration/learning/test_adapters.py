"""Our LoRA layers are those of peft, with which earlier releases trained."""

from __future__ import annotations

import copy
import subprocess
import sys

import pytest
import torch
from torch import nn

from fog_learning.models.pretrained.network import PretrainedNetwork, _add_adapters


def network_and_input(kind):
    from transformers.pytorch_utils import Conv1D

    if kind == "convolution":
        layers = nn.Conv2d(3, 4, 3, 2, 2, 2, padding_mode="reflect"), nn.Conv2d(4, 4, 1, groups=2), nn.Conv2d(4, 2, 1)
        return nn.Sequential(*layers), ["0", "2"], torch.randn(2, 3, 9, 9)
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), Conv1D(3, 6)), ["0", "2"], torch.randn(2, 5)


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("kind", ["linear", "convolution"])
def test_names_initial_values_and_outputs_are_those_of_peft(kind):
    from peft import LoraConfig, inject_adapter_in_model

    ours, targets, x = network_and_input(kind)
    theirs = copy.deepcopy(ours)
    torch.manual_seed(1)
    _add_adapters(ours, 2)
    torch.manual_seed(1)
    inject_adapter_in_model(LoraConfig(r=2, lora_alpha=2, target_modules=targets), theirs)
    assert list(ours.state_dict()) == list(theirs.state_dict())
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)

    trained = {name: torch.randn_like(tensor) for name, tensor in ours.state_dict().items()}
    ours.load_state_dict(trained)
    theirs.load_state_dict(trained)
    assert torch.equal(ours(x), theirs(x))
    PretrainedNetwork.merge_adapters(ours)
    assert not any("lora" in name for name in ours.state_dict())
    torch.testing.assert_close(ours(x), theirs(x), rtol=1e-4, atol=1e-4)


def test_a_worker_runs_a_base_without_importing_the_compiler():
    program = """
import sys, torch
from fog_learning.models.pretrained.lean_import import import_lean_transformers
import_lean_transformers()
from transformers import BertConfig, BertModel
model = BertModel(BertConfig(vocab_size=4, hidden_size=4, num_hidden_layers=1, num_attention_heads=1))
model(torch.tensor([[1, 2]]), torch.tensor([[1, 0]])).last_hidden_state.sum().backward()
print(*{"sympy", "scipy", "sklearn", "torch._dynamo"} & sys.modules.keys(), end="")
import torch._dynamo.eval_frame
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == ""
