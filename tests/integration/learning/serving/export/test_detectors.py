"""Detectors of transformers check their tensors with an operator that ONNX lacks."""

from __future__ import annotations

import os

import numpy as np
import torch
from transformers import RTDetrConfig
from transformers.models.rt_detr.modeling_rt_detr import RTDetrMultiscaleDeformableAttention

from fog_learning.serving.export.graph import OPSET
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.tracing import export_to_onnx


class Attention(torch.nn.Module):
    """The layer of RT-DETR that has the check, on a feature map of 2 x 2."""

    def __init__(self):
        super().__init__()
        self.layer = RTDetrMultiscaleDeformableAttention(
            RTDetrConfig(d_model=8, num_feature_levels=1), num_heads=2, n_points=1
        )
        self.register_buffer("shapes", torch.tensor([[2, 2]]))

    def forward(self, features):
        points = features[:, :, None, :2].sigmoid()
        return self.layer(
            features,
            encoder_hidden_states=features,
            reference_points=points,
            spatial_shapes=self.shapes,
            spatial_shapes_list=[(2, 2)],
        )[0]


def test_a_detectors_attention_is_exported_and_training_keeps_its_checks(monkeypatch):
    monkeypatch.delenv("TRANSFORMERS_DISABLE_TORCH_CHECK", raising=False)
    module, features = Attention().eval(), torch.rand(2, 4, 8, generator=torch.Generator().manual_seed(0))
    proto = export_to_onnx(module, (features,), ({0: torch.export.Dim.DYNAMIC},), "the layer", OPSET, ["features"])
    (output,) = ProbeSession(proto.SerializeToString()).run({"features": features.numpy()})
    assert np.allclose(output, module(features).detach(), atol=1e-5)
    assert "TRANSFORMERS_DISABLE_TORCH_CHECK" not in os.environ
