"""Detects the kind of computer that a node is (Raspberry Pi 5, Jetson, NVIDIA GPU), and warns of an unused GPU.

It relies only on files that even a sandboxed service without access to devices can see. `root` is the root of the file
system, so that tests can supply their own.
"""

from __future__ import annotations

import os
from pathlib import Path

from fog_common.system.sysfs import read_string


def is_pi5(root: Path = Path("/")) -> bool:
    """Whether this is a Raspberry Pi 5, or another board with its processor."""
    return "brcm,bcm2712" in _device_tree_compatible(root)


def is_jetson(root: Path = Path("/")) -> bool:
    return "nvidia,tegra" in _device_tree_compatible(root) or os.path.exists(root / "etc/nv_tegra_release")


def has_nvidia_driver(root: Path = Path("/")) -> bool:
    """Whether the driver of NVIDIA's cards is loaded. Recent Jetsons have it, too."""
    return any(os.path.exists(root / path) for path in ("dev/nvidiactl", "proc/driver/nvidia/version"))


def unused_gpu_warning(cuda_build: bool, root: Path = Path("/")) -> str | None:
    """Return the warning for a job with `device: auto` that runs on the CPU, or None if there is no NVIDIA GPU.

    `cuda_build` says whether torch was built with CUDA.
    """
    if not (is_jetson(root) or has_nvidia_driver(root)):
        return None
    if cuda_build:
        reason = "torch cannot open it; run `fog-agent install` again, and check that the driver fits this torch"
    else:
        reason = "its torch is built without CUDA; install one that is built with it"
    return (
        "nodes.device is auto and this job computes on the CPU: "
        f"this node has an NVIDIA GPU, but {reason} (see `fogctl docs boards`)"
    )


def _device_tree_compatible(root: Path) -> str:
    """Return the names of the board and its processor from the device tree."""
    return read_string(root / "sys/firmware/devicetree/base/compatible") or ""
