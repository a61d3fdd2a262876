"""A detector that really looks at its input, and photos for it, to test where boxes end up.

It frames the red pixels of a photo as one object, with a score of 0.9, and the green ones as another, with 0.6.
"""

import io
import json
from functools import cache

import onnx
from msgspec.structs import replace
from PIL import Image

from fog_common.wire.data.boxes import Detector
from fog_common.wire.data.media import ImageInput
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.pushed import check_pushed_file
from foglearn.answers.local_model import LocalModel

CLASSES = ("red", "green")
RED, GREEN = (90, 30, 130, 70), (140, 60, 170, 100)
"""Where `spots` has them, in a photo of 240 x 120 pixels."""
PADDED = ImageInput((96, 128), fit="pad")


def spots(scale=1, boxes=(RED, GREEN)):
    photo = Image.new("RGB", (240 * scale, 120 * scale))
    for box, colour in zip(boxes, ("red", "lime"), strict=False):
        photo.paste(colour, [edge * scale for edge in box])
    return photo


def encoded(photo, image_format="PNG", is_turned=False):
    """Return the file of an upright photo. If it `is_turned`, it is stored on its side, with an EXIF orientation."""
    exif = Image.Exif()
    if is_turned:
        exif[0x0112] = 6
        photo = photo.transpose(Image.Transpose.ROTATE_90)
    photo.save(file := io.BytesIO(), image_format, exif=exif)
    return file.getvalue()


def spot_graph(size=PADDED.size, batch="N"):
    """Return an ONNX file of the form `yolo` for pixels from 0 to 255."""
    height, width = size

    def extent(axis, other_axis, length):
        return f"""
        {axis}_starts = Constant <value = float[{length}] {{{", ".join(map(str, range(length)))}}}> ()
        {axis}_ends = Add({axis}_starts, one)
        {axis}_lit = ReduceMax <axes = [{other_axis}], keepdims = 0> (lit)
        {axis}_is_lit = Greater({axis}_lit, threshold)
        {axis}_lit_starts = Where({axis}_is_lit, {axis}_starts, far)
        {axis}_lit_ends = Where({axis}_is_lit, {axis}_ends, zero)
        {axis}_start = ReduceMin <axes = [2]> ({axis}_lit_starts)
        {axis}_end = ReduceMax <axes = [2]> ({axis}_lit_ends)
        {axis}_centre = Mean({axis}_start, {axis}_end)
        {axis}_size = Sub({axis}_end, {axis}_start)"""

    return onnx.parser.parse_model(f"""
    <ir_version: 8, opset_import: ["" : 17]>
    spots (float[{batch}, 3, {height}, {width}] images) => (float[{batch}, 6, 2] output0)
    <float one = {{1}}, float zero = {{0}}, float far = {{999}}, float threshold = {{127}}, int64[2] colours = {{0, 1}},
     float[2, 2] class_scores = {{0.9, 0, 0, 0.6}}>
    {{
        lit = Gather <axis = 1> (images, colours)
        {extent("x", 2, width)}
        {extent("y", 3, height)}
        is_found = Greater(x_size, zero)
        scores = Where(is_found, class_scores, zero)
        candidates = Concat <axis = 2> (x_centre, y_centre, x_size, y_size, scores)
        output0 = Transpose <perm = [0, 2, 1]> (candidates)
    }}""").SerializeToString()


@cache
def spot_files(image=PADDED, batch="N", classes=CLASSES):
    files = check_pushed_file(spot_graph(image.size, batch))
    signature = replace(files.export.signature, image=image, detector=Detector("yolo", classes))
    return ExportFiles(replace(files.export, signature=signature), files.contents)


def spot_model(image=PADDED, batch="N", classes=CLASSES):
    return LocalModel.of_export("spots", spot_files(image, batch, classes))


def write_spot_file(path, classes=CLASSES, **keys):
    """Write the detector as an ONNX file that describes itself, with further `keys` of its `boxes`."""
    proto = onnx.load_from_string(spot_graph())
    image = {"scale": [0, 255], "fit": "pad"}
    boxes = {"form": "yolo", "classes": classes, **keys}
    onnx.helper.set_model_props(proto, {"foglearn.image": json.dumps(image), "foglearn.boxes": json.dumps(boxes)})
    onnx.save(proto, path)
    return path
