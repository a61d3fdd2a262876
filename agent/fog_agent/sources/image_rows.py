"""What cameras and photo folders do alike with an image: cut out its region, and make a model's input or a photo."""

from __future__ import annotations

from io import BytesIO
from typing import TYPE_CHECKING, Any, Final

from numpy.typing import NDArray

from fog_common.wire.data.baselines import MACHINE_INPUT, MachinePlace
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.images.pixels import Region, fitted_region
from fog_learning.serving.inference.frames import frame_tensors
from fog_learning.serving.inference.messages import InferTensor, InferTensors, pack_texts

if TYPE_CHECKING:
    from PIL.Image import Image

WHOLE_IMAGE: Final[Region] = (0.0, 0.0, 1.0, 1.0)
JPEG_QUALITY: Final = 92
PREVIEW_QUALITY: Final = 75


def region_box(region: Region, width: int, height: int) -> tuple[int, int, int, int]:
    """Return the edges of the region in pixels. It has at least one pixel."""
    left = min(round(region[0] * width), width - 1)
    top = min(round(region[1] * height), height - 1)
    right = max(round(region[2] * width), left + 1)
    bottom = max(round(region[3] * height), top + 1)
    return left, top, right, bottom


def seen_region(region: Region, size: tuple[int, int], image_input: ImageInput) -> Region:
    """Return the part of the whole image that a model sees of a region. `size` is the region's width and height."""
    left, top, right, bottom = fitted_region(size, image_input)
    x, y, width, height = region[0], region[1], region[2] - region[0], region[3] - region[1]
    return x + left * width, y + top * height, x + right * width, y + bottom * height


def model_inputs(pixels: NDArray[Any], signature: Signature, place: MachinePlace = MachinePlace()) -> InferTensors:
    """Turn the result of `fit_image` into the inputs of a request."""
    inputs = list(frame_tensors(pixels, signature))
    if baselines := signature.baselines:
        machine = baselines.machine(place.number_in(baselines, ""))
        inputs.append(InferTensor(MACHINE_INPUT, "BYTES", (1,), pack_texts([machine.name])))
    return tuple(inputs)


def jpeg_bytes(image: Image) -> bytes:
    file = BytesIO()
    image.convert("L" if image.mode == "L" else "RGB").save(file, "JPEG", quality=JPEG_QUALITY)
    return file.getvalue()


def preview_jpeg(image: Image, max_side: int) -> bytes:
    """Return a baseline RGB JPEG without metadata, for a person to look at. It may change `image`."""
    image = image if image.mode == "RGB" else image.convert("RGB")
    image.thumbnail((max_side, max_side))
    image.info = {}  # Pillow would copy a comment
    file = BytesIO()
    image.save(file, "JPEG", quality=PREVIEW_QUALITY)
    return file.getvalue()
