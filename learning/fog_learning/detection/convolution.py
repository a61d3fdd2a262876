"""Convolutions that keep the size of a map, and their gradients, as matrix products.

A map is (photos, rows, columns, channels). A kernel is (outputs, inputs, side, side), as in ONNX and torch.
"""

from __future__ import annotations

import numpy as np

from fog_learning.models.boxes import Array


def convolve(x: Array, kernel: Array, dilation: int = 1) -> Array:
    matrix = kernel.transpose(0, 2, 3, 1).reshape(len(kernel), -1)
    return np.asarray(_windows(x, kernel.shape[2], dilation) @ matrix.T).reshape(*x.shape[:3], -1)


def convolution_gradients(x: Array, kernel: Array, gradient: Array, dilation: int = 1) -> tuple[Array, Array]:
    """Return the gradients of `x` and of `kernel`, given that of `convolve`'s result."""
    outputs, inputs, side, _ = kernel.shape
    # A window of the result's gradient holds all that one input position has contributed to, in mirrored order.
    windows = _windows(gradient, side, dilation)
    mirrored = kernel[:, :, ::-1, ::-1].transpose(2, 3, 0, 1).reshape(-1, inputs)
    mirrored_gradient = (windows.T @ x.reshape(-1, inputs)).reshape(side, side, outputs, inputs)
    return (windows @ mirrored).reshape(x.shape), mirrored_gradient[::-1, ::-1].transpose(2, 3, 0, 1)


def pointwise_kernel_gradient(x: Array, gradient: Array) -> Array:
    """Return the gradient of a 1x1 kernel alone, which halves the work where `x` needs none."""
    return np.asarray(_windows(gradient, 1, 1).T @ _windows(x, 1, 1))[:, :, None, None]


def _windows(x: Array, side: int, dilation: int) -> Array:
    """Return a row for each position, with the values of the window around it. Beyond the edge they are zero."""
    photos, rows, columns, channels = x.shape
    if side == 1:
        return x.reshape(-1, channels)
    margin = dilation * (side // 2)
    padded = np.zeros((photos, rows + 2 * margin, columns + 2 * margin, channels), x.dtype)
    padded[:, margin:-margin, margin:-margin] = x
    photo, row, column, channel = padded.strides
    strides = (photo, row, column, dilation * row, dilation * column, channel)
    # This view costs a fraction of the time of `sliding_window_view`.
    windows = np.ndarray((photos, rows, columns, side, side, channels), x.dtype, padded, strides=strides)
    return windows.reshape(-1, side * side * channels)
