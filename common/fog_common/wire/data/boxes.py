"""Describes how the outputs of an object detector become named boxes, and names the tensors of such an answer."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import FleetItems, Names, Ratio, ShortStr

MAX_BOXES: Final = 300
"""The most boxes for one photo. Those with the lowest scores are cut off."""
DEFAULT_MIN_SCORE: Final = 0.25
BOXES_OUTPUT, SCORES_OUTPUT, CLASSES_OUTPUT, COUNT_OUTPUT = "boxes", "scores", "classes", "count"
"""The tensors that answer photos. For each photo, the first `count` entries of the others are in use, best first.

`boxes` is FP32 (photos, n, 4), with the left, top, right and bottom edge in pixels of the upright photo. `scores` is
FP32 (photos, n), `classes` is BYTES (photos, n) with the names, and `count` is INT64 (photos).
"""


Form = Literal["yolo", "yolov5", "rows", "lists", "detr"]
Coordinates = Literal["xyxy", "yxyx", "xywh", "cxcywh"]
"""The four numbers of a box: two corners with x or y first, or the top left corner or the centre and then the size."""
Unit = Literal["pixels", "fractions"]
Activation = Literal["none", "sigmoid", "softmax"]
RowPart = Literal["photo", "box", "score", "class"]
ClassNumber = Annotated[int, Meta(ge=0, le=1_000_000)]


class Detector(Struct, frozen=True):
    """Says what the outputs of a detector's graph mean."""

    form: ShortStr
    """How the outputs are laid out.

    - `yolo` is one output (photos, 4 + classes, candidates), with each candidate's box and then its class scores.
    - `yolov5` is the same, with the probability that there is any object between the box and the class scores.
    - `rows` is one output (photos, boxes, columns), whose columns are named in `row`.
    - `lists` has an output each for the boxes, their scores and their classes, and may have one for their number.
    - `detr` has an output (photos, candidates, 4) with the boxes, and one (photos, candidates, classes) with scores.

    A graph of the form `rows` or `lists` that takes one photo may leave out the axis of the photos.
    """
    classes: Names
    min_score: Ratio = DEFAULT_MIN_SCORE
    """Boxes with a lower score are left out."""
    max_overlap: Ratio = 0.5
    """Of two candidates of one class whose intersection over union is larger, only the better one is kept."""
    coordinates: Coordinates = "cxcywh"
    unit: Unit = "pixels"
    """Both are relative to the model's input."""
    activation: Activation = "none"
    """Turns the graph's scores into probabilities."""
    class_numbers: FleetItems[ClassNumber] = ()
    """The graph's number for each of `classes`, in rising order. It is empty if they are 0, 1, 2 and so on."""
    transposed: bool = False
    """The output of the form `yolo` or `yolov5` is (photos, candidates, columns)."""
    row: Annotated[tuple[RowPart, ...], Meta(max_length=4)] = ()
    """What the first columns of the form `rows` hold. The box takes four of them."""
    boxes_output: ShortStr = ""
    """The output with the boxes, or empty for the first."""
    scores_output: ShortStr = ""
    """It is empty in the form `lists` if the score is the fifth column of the boxes."""
    classes_output: ShortStr = ""
    count_output: ShortStr = ""
    mask_input: ShortStr = ""
    """A further input that marks the pixels of the photo. It is filled with ones."""
    size_input: ShortStr = ""
    """A further input with the size to which the graph scales its boxes."""
    suppresses: bool = False
    """The graph has its own non-maximum suppression, so that the cost of a run depends on the photo."""

    @property
    def text(self) -> str:
        """The form, and how its numbers are read."""
        parts = [f"form {self.form}", f"{self.coordinates} in {self.unit}"]
        if self.row:
            parts.append(f"columns {' '.join(self.row)}")
        if self.activation != "none":
            parts.append(self.activation)
        parts.append(f"min_score {self.min_score:g}")
        if self.max_overlap < 1:
            parts.append(f"max_overlap {self.max_overlap:g}")
        return ", ".join(parts)
