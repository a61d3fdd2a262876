"""However a folder is arranged, its labels are read, or the job is refused with the name of their format."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fog_common.errors import ConfigError
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from foglearn.training import choose_local_job
from support.wav import wav

NUMBERS = range(24)
LABELME = json.dumps({"shapes": [{"label": "dent", "points": [[1, 1], [4, 4]]}]})
VOC = "<annotation><object><name>dent</name><bndbox><xmin>1</xmin><ymin>1</ymin><xmax>6</xmax><ymax>6</ymax></bndbox></object></annotation>"
YOLO = "0 0.5 0.5 0.25 0.25\n"
CVAT = '<annotations><image name="p1.png"><box label="dent" xtl="1"/></image></annotations>'
STUDIO = json.dumps([{"annotations": [{"result": [{"from_name": "l"}]}], "data": {"image": "/u/0a1b2c3d-p1.png"}}])
COCO = json.dumps(
    {
        "images": [{"id": n, "file_name": f"p{n}.png", "width": 8, "height": 8} for n in NUMBERS],
        "annotations": [{"id": n, "image_id": n, "category_id": 1, "bbox": [1, 1, 5, 5]} for n in NUMBERS],
        "categories": [{"id": 1, "name": "dent"}],
    }
)


def listed(header: str, row: str) -> str:
    return "\n".join(
        [*filter(None, [header]), *(row.format(n=n, bit=n % 2, word=["dent", "fine"][n % 2]) for n in NUMBERS)]
    )


def arrange(root: Path, files: dict[str, str]) -> None:
    """Write each file, or one for each number if its name has `#`. An empty text stands for a photo or a sound."""
    rng = np.random.default_rng(0)
    for pattern, text in files.items():
        for number in NUMBERS if "#" in pattern else [0]:
            file = root / "site" / "set" / pattern.replace("#", str(number))
            file.parent.mkdir(parents=True, exist_ok=True)
            if file.suffix == ".wav":
                file.write_bytes(wav(rng.normal(0, 0.1, 16_000)))
            elif file.suffix == ".png":
                Image.fromarray(rng.integers(0, 2 if text == "mask" else 256, (8, 8), np.uint8)).save(file)
            else:
                file.write_text(text)


FLAT, IMAGES, CLASSES = {"p#.png": ""}, {"images/p#.png": ""}, {"left/p#.png": "", "right/q#.png": ""}
PARTS = {"train/p#.png": "", "valid/q#.png": "", "test/r#.png": ""}
TABLE = listed("file,label", "p{n}.png,{word}")
REFUSED = {
    "LabelMe beside": (FLAT | {"p#.json": LABELME}, "", "LabelMe"),
    "LabelMe in class folders": (CLASSES | {"left/p#.json": LABELME}, "", "LabelMe"),
    "LabelMe in parts": (PARTS | {"train/p#.json": LABELME}, "", "LabelMe"),
    "LabelMe in a sibling": (IMAGES | {"annotations/p#.json": LABELME}, "images", "LabelMe"),
    "CVAT above": (IMAGES | {"annotations.xml": CVAT}, "images", "CVAT"),
    "CVAT with class folders": (CLASSES | {"annotations.xml": CVAT}, "", "CVAT"),
    "Label Studio above": (IMAGES | {"project-1.json": STUDIO}, "images", "Label Studio"),
    "COCO above": (IMAGES | {"result.json": COCO}, "images", "COCO"),
    "COCO in a sibling": ({"train2017/p#.png": "", "annotations/instances.json": COCO}, "train2017", "COCO"),
    "VOC in a sibling": ({"JPEGImages/p#.png": "", "Annotations/p#.xml": VOC}, "JPEGImages", "VOC"),
    "YOLO in a sibling": (IMAGES | {"labels/p#.txt": YOLO}, "images", "YOLO"),
    "YOLO two above": ({"images/train/p#.png": "", "labels/train/p#.txt": YOLO}, "images/train", "YOLO"),
    "masks": (IMAGES | {"masks/p#.png": "mask"}, "", "masks"),
    "masks in a sibling": (IMAGES | {"ground_truth/p#.png": "mask"}, "images", "masks"),
    "masks beside": (FLAT | {"p#_mask.png": "mask"}, "", "masks"),
    "masks in parts": ({"train/img/p#.png": "", "train/gt/p#.png": "mask", "val/img/q#.png": ""}, "", "masks"),
    "masks of VOC": ({"JPEGImages/p#.png": "", "SegmentationClass/p#.png": "mask"}, "", "masks"),
    "a table beside": (FLAT | {"labels.csv": TABLE}, "", "CSV"),
    "a table above": (IMAGES | {"list.csv": TABLE}, "images", "CSV"),
    "a table with parts": (PARTS | {"train.csv": TABLE}, "", "CSV"),
    "a table across folders": (CLASSES | {"list.csv": TABLE}, "", "CSV"),
    "a table without header": (IMAGES | {"list.txt": listed("", "images/p{n}.png {bit}")}, "", "TXT"),
    "a table of stems": (IMAGES | {"train.csv": listed("id;Befund", "p{n};{word}")}, "", "CSV"),
    "a table of numbers": ({"images/#.png": "", "train.csv": listed("image_id,label", "{n},{bit}")}, "", "CSV"),
    "Roboflow's classes": (PARTS | {"train/_classes.csv": listed("filename, a", "p{n}.png, {bit}")}, "", "CSV"),
    "a list of the defects": (FLAT | {"defects.txt": "p3.png\np7.png\n"}, "", "TXT"),
    "a workbook": (FLAT | {"labels.xlsx": "PK"}, "", "XLSX"),
    "metadata": (FLAT | {"metadata.jsonl": listed("", '{{"file_name": "p{n}.png", "label": {bit}}}')}, "", "JSONL"),
    "sounds with a table": ({"p#.wav": "", "labels.csv": TABLE.replace("png", "wav")}, "", "CSV"),
    "sounds with a sibling": ({"audio/p#.wav": "", "meta/all.csv": TABLE.replace("png", "wav")}, "audio", "CSV"),
    "sounds with marks": ({"p#.wav": "", "p3.txt": "0.250000\t0.500000\tknock\n"}, "", "Audacity"),
}


@pytest.mark.parametrize("arrangement", REFUSED)
def test_labels_that_would_be_passed_over_are_refused_by_name(tmp_path, arrangement):
    files, named_folder, format_name = REFUSED[arrangement]
    arrange(tmp_path, files)
    path = str(tmp_path / "site" / "set" / named_folder)
    with pytest.raises(ConfigError, match=f"labels \\([^)]*{format_name}"):
        choose_local_job(path)
    for labelled in (True, False):
        with pytest.raises(DataError, match=format_name):
            load_dataset("set", {"set": path}, {}, LoadOptions(labelled=labelled))


@pytest.mark.parametrize(
    ("labels", "format_name"),
    [({"left/p#.txt": YOLO}, "YOLO"), ({"left/p#.xml": VOC}, "VOC"), ({"a.json": COCO}, "COCO")],
)
def test_boxes_in_class_folders_are_for_a_detector_only(tmp_path, labels, format_name):
    arrange(tmp_path, CLASSES | labels)
    assert choose_local_job(str(tmp_path)).task == "boxes"
    for labelled in (True, False):
        with pytest.raises(DataError, match=f"detector.*{format_name}"):
            load_dataset("set", {"set": str(tmp_path)}, {}, LoadOptions(labelled=labelled))


READ = {
    "a camera's log": (FLAT | {"../log.csv": listed("file,exposure", "p{n}.png,{n}.5")}, "anomalies"),
    "a table that repeats the folders": (CLASSES | {"a.csv": listed("file,label,ms", "p{n}.png,left,{n}")}, "classes"),
    "circumstances": (FLAT | {"../log.csv": listed("file,camera,flash", "p{n}.png,{word},{bit}")}, "anomalies"),
    "a README": (CLASSES | {"README.txt": "The defects, by class, such as\np1.png\n"}, "classes"),
    "files that repeat the folder": (CLASSES | {"left/p#.json": '{"label": "left", "target_lux": 90}'}, "classes"),
    "labels of other photos": (FLAT | {"../labels/z#.txt": YOLO, "../a.json": COCO.replace('"p', '"z')}, "anomalies"),
    "numbered rows nearby": ({"#.png": "", "../pump.csv": listed("id,label", "{n},{word}")}, "anomalies"),
    "another data set nearby": (FLAT | {"../labelled_pumps/p#.json": LABELME}, "anomalies"),
    "a class called mask": ({"mask/#.png": "", "no_mask/#.png": ""}, "classes"),
    "masks only to test on": (
        {"train/good/#.png": "", "test/dent/#.png": "", "test/good/#.png": "", "ground_truth/dent/#_mask.png": "mask"},
        "anomalies",
    ),
}


@pytest.mark.parametrize("arrangement", READ)
def test_other_files_are_not_taken_for_labels(tmp_path, arrangement):
    files, task = READ[arrangement]
    arrange(tmp_path, files)
    assert choose_local_job(str(tmp_path / "site" / "set")).task == task
