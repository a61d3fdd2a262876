"""Photos with boxes: the layouts that labelling tools export, and what happens to labels that are wrong."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
from PIL import Image

from fog_common.disclosure import problem_of
from fog_common.system import headroom
from fog_common.wire.data.media import ImageInput
from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.boxes import coco
from fog_learning.data.images.rows import ImageRowReader
from fog_learning.data.loading import load_dataset
from support.box_photos import (
    CLASSES,
    COLOURS,
    FORMATS,
    BoxPhoto,
    coco_json,
    draw_photos,
    voc_xml,
    write_box_photos,
    write_labels,
    write_text,
    yolo_text,
)
from support.real_data import real_data

TRAIN, VAL, TEST = (draw_photos(count, seed, objects=(1, 3)) for seed, count in enumerate((6, 3, 2), 1))
BLANK = BoxPhoto("a.png", Image.new("RGB", (100, 50)), [])
BALL = BLANK._replace(boxes=[("ball", 10, 10, 30, 40)])
BALL_LINE = "0 0.2 0.5 0.2 0.6"
QUARTER_TURN = "<attributes><attribute><name>rotation</name><value>90.0</value></attribute></attributes>"


def load(folder: Path, **options: Any) -> Dataset:
    defaults = {"boxes": True, "hold_out_test": False, "image_input": ImageInput((32, 32), fit="stretch")}
    return load_dataset("parts", {"parts": str(folder)}, {}, LoadOptions(**defaults | options))


def save(folder: Path, photos: Sequence[BoxPhoto], labels: str = "", label_folder: Path | None = None) -> None:
    """Save photos, and with `labels` a text or XML file for each."""
    folder.mkdir(parents=True, exist_ok=True)
    for photo in photos:
        photo.image.save(folder / photo.name)
        if labels:
            text = voc_xml(photo) if labels == ".xml" else yolo_text(photo, CLASSES)
            write_text(((label_folder or folder) / photo.name).with_suffix(labels), text)


def assert_boxes(dataset: Dataset, train: Sequence[BoxPhoto], test: Sequence[BoxPhoto] = ()) -> None:
    for y, photos in ((dataset.train_y, train), (dataset.test_y, test)):
        assert len(y) == len(photos)
        for boxes, photo in zip(y, photos, strict=True):
            assert boxes.dtype == np.float32
            assert [dataset.class_names[int(label)] for label in boxes[:, 4]] == [box[0] for box in photo.boxes]
            expected = np.reshape([box[1:] for box in photo.boxes], (-1, 4))
            np.testing.assert_allclose(boxes[:, :4] * (2 * photo.image.size), expected, atol=0.01)


def assert_same(first: Dataset, second: Dataset) -> None:
    assert first.class_names == second.class_names
    assert np.array_equal(first.ids, second.ids) and np.array_equal(first.test_ids, second.test_ids)
    for boxes, other in zip((*first.train_y, *first.test_y), (*second.train_y, *second.test_y), strict=True):
        np.testing.assert_allclose(boxes, other, atol=1e-5)


def noted(dataset: Dataset, *texts: str) -> bool:
    return any(all(text in note for text in texts) for note in dataset.notes)


def one_photo(folder: Path, file: str, text: str) -> Path:
    save(folder, [BLANK])
    write_text(folder / "classes.txt", "ball\n")
    write_text(folder / file, text)
    return folder


def ball_json(**changes: Any) -> str:
    content = coco_json([BALL], ["ball"])
    content["annotations"][0] |= changes
    return json.dumps(content)


# -- the three formats -----------------------------------------------------------------------


@pytest.mark.parametrize("has_parts", [True, False])
def test_the_three_formats_give_the_same_data_set(tmp_path: Path, has_parts: bool):
    photos = draw_photos(20, 4)
    parts = {"train": photos[::-1], "val": VAL, "test": TEST} if has_parts else {"": photos[::-1]}
    names = ("cone", "unused", "ball", "brick")
    first, *others = (
        load(write_box_photos(tmp_path / format, format, names=names, **parts), hold_out_test=True)
        for format in FORMATS
    )
    assert first.class_names == CLASSES and len(first.test_y)
    for other in others:
        assert_same(first, other)
        assert np.array_equal(first.train_x, other.train_x) and np.array_equal(first.test_x, other.test_x)
    if has_parts:
        assert_boxes(first, photos, TEST)
        assert all(noted(dataset, "val", "is not used") for dataset in (first, *others))


def test_bccd_is_the_same_in_all_formats_and_tests_on_its_test_list(tmp_path: Path):
    root = real_data("bccd")
    parts = {}
    for part in ("train", "val", "test"):
        parts[part] = []
        for stem in sorted((root / f"BCCD/ImageSets/Main/{part}.txt").read_text().split()):
            boxes: list[Any] = [
                (entry.findtext("name"), *(int(edge.text or "") for edge in entry.findall("bndbox/*")))
                for entry in ElementTree.parse(root / f"BCCD/Annotations/{stem}.xml").findall("object")
            ]
            parts[part].append(BoxPhoto(f"{stem}.jpg", Image.new("1", (640, 480)), boxes))
    original = load(root, read_mode="headers")
    assert (len(original.train_y), original.class_names) == (205, ("Platelets", "RBC", "WBC"))
    assert_same(original, load(root / "BCCD", read_mode="headers"))
    for format in ("coco", "yolo"):
        for part, photos in parts.items():
            (folder := tmp_path / format / "images" / part).mkdir(parents=True)
            for photo in photos:
                (folder / photo.name).symlink_to(root / "BCCD/JPEGImages" / photo.name)
            write_labels(tmp_path / format, format, part, photos, ("WBC", "RBC", "Platelets"))
        assert_same(original, load(tmp_path / format, read_mode="headers"))
    train = [photo._replace(boxes=[box for box in photo.boxes if box[1] < box[3]]) for photo in parts["train"]]
    unique_train, unique_test = (
        [photo._replace(boxes=list(dict.fromkeys(photo.boxes))) for photo in part] for part in (train, parts["test"])
    )
    assert_boxes(original, unique_train, unique_test)


# -- layouts ---------------------------------------------------------------------------------

PARTS = {"train": TRAIN, "valid": VAL, "test": TEST}


def coco_original(root: Path) -> None:
    for part, photos in (("train2017", TRAIN), ("val2017", TEST)):
        save(root / part, photos)
        write_text(root / f"annotations/instances_{part}.json", json.dumps(coco_json(photos, CLASSES)))
        write_text(root / f"annotations/captions_{part}.json", '{"images": [{"file_name": 1}]}')
    save(root / "test2017", VAL)  # its labels are not published


def coco_roboflow(root: Path) -> None:
    write_text(root / "README.roboflow.txt", "shapes - v1\n===\n")
    for part, photos in PARTS.items():
        save(root / part, photos)
        content = coco_json(photos, CLASSES)
        content["categories"].insert(0, {"id": 0, "name": "shapes", "supercategory": "none"})
        write_text(root / part / "_annotations.coco.json", json.dumps(content))


def coco_cvat(root: Path) -> None:
    for part, photos in (("Train", TRAIN), ("Validation", VAL), ("Test", TEST)):
        save(root / "images" / part, photos)
        content = coco_json(photos, CLASSES)
        for annotation in content["annotations"]:  # drawn with the brush
            annotation |= {"iscrowd": 1, "segmentation": {"counts": [1]}, "attributes": {"rotation": 0.0}}
        write_text(root / f"annotations/instances_{part}.json", json.dumps(content))


def coco_fiftyone(root: Path) -> None:
    for part, photos in (("train", TRAIN), ("validation", TEST)):
        save(root / part / "data", photos)
        write_text(root / part / "labels.json", "\ufeff" + json.dumps(coco_json(photos, CLASSES), indent=1))


def yolo_roboflow(root: Path) -> None:
    paths = "train: ../train/images\nval: ../valid/images\ntest: ../test/images\n"
    write_text(root / "data.yaml", f"{paths}nc: 3\nnames: ['ball', 'brick', 'cone']\n")
    for part, photos in PARTS.items():
        save(root / part / "images", photos, ".txt", root / part / "labels")


def yolo_named_by_yaml(root: Path) -> None:
    paths = "path: C:\\work\\shapes\ntrain: [images/monday, images/tuesday]\nval: friday.txt\ntest:\n"
    write_text(root / "shapes.yml", f"{paths}names:\n  2: cone\n  0: ball\n  1: brick\n")
    for day, photos in (("monday", TRAIN[:2]), ("tuesday", TRAIN[2:]), ("friday", TEST), ("sunday", VAL)):
        save(root / "images" / day, photos, ".txt", root / "labels" / day)
    write_text(root / "friday.txt", "".join(f"./images/friday/{photo.name}\n" for photo in TEST))


def yolo_darknet(root: Path) -> None:
    write_text(root / "obj.names", "ball\r\nbrick\r\ncone\r\n")
    write_text(root / "obj.data", "classes = 3\ntrain = data/train.txt\nnames = data/obj.names\n")
    save(root / "obj_train_data", [*TRAIN, *TEST], ".txt")
    for part, photos in (("train", TRAIN), ("valid", TEST)):
        write_text(root / f"{part}.txt", "".join(f"data/obj_train_data/{photo.name}\r\n" for photo in photos))


def yolo_labelimg(root: Path) -> None:
    for part, photos, names in (("train", TRAIN, CLASSES), ("test", TEST, CLASSES[::-1])):
        save(root / "training" / part, photos)
        write_text(root / "training" / part / "classes.txt", "\ufeff" + "\n".join(names))
        for photo in photos:
            text = "\ufeff" + yolo_text(photo, names).replace("\n", "\r\n")
            write_text((root / "training" / part / photo.name).with_suffix(".txt"), text)


def voc_beside_photos(root: Path) -> None:
    for part, photos in PARTS.items():
        save(root / part, photos, ".xml")


def voc_lists_by_class(root: Path) -> None:
    root /= "VOCdevkit/VOC2012"
    save(root / "JPEGImages", [*TRAIN, *TEST], ".xml", root / "Annotations")
    save(root / "SegmentationClass", TRAIN)
    for part, photos in (("train", TRAIN), ("val", TEST), ("trainval", [*TRAIN, *TEST])):
        write_text(root / f"ImageSets/Main/ball_{part}.txt", "".join(f"{photo.name[:-4]} -1\n" for photo in photos))
    write_text(root / "ImageSets/Segmentation/test.txt", TRAIN[0].name[:-4])


@pytest.mark.parametrize(
    "write",
    [
        coco_original,
        coco_roboflow,
        coco_cvat,
        coco_fiftyone,
        yolo_roboflow,
        yolo_named_by_yaml,
        yolo_darknet,
        yolo_labelimg,
        voc_beside_photos,
        voc_lists_by_class,
    ],
)
def test_a_tools_export_is_read_with_its_parts(tmp_path: Path, write: Any):
    write(tmp_path)
    dataset = load(tmp_path)
    assert_boxes(dataset, TRAIN, TEST)
    assert dataset.class_names == CLASSES and noted(dataset, "the test part is")


def test_data_yaml_may_be_named_instead_of_its_folder(tmp_path: Path):
    yolo_roboflow(tmp_path)
    assert_boxes(load(tmp_path / "data.yaml"), TRAIN, TEST)


def test_a_named_yaml_file_alone_says_what_the_data_set_is(tmp_path: Path):
    for part, photos in (("train", TRAIN), ("val", TEST)):
        save(tmp_path / "shapes/images" / part, photos, ".txt", tmp_path / "shapes/labels" / part)
    save(tmp_path / "other/test", VAL, ".xml")
    save(tmp_path / "third", [BLANK])
    write_text(tmp_path / "third/a.txt", "7 0.5 0.5 0.2 0.2")
    write_text(tmp_path / "data.yaml", "train: shapes/images/val\nval: shapes/images/train\nnames: [a, b, c]")
    write_text(tmp_path / "s.yaml", "path: shapes\ntrain: images/train\nval: images/val\nnames: [ball, brick, cone]")
    dataset = load(tmp_path / "s.yaml")
    assert_boxes(dataset, TRAIN, TEST)
    assert noted(dataset, "the YAML file does not name them", f"{len(VAL) + 1} files")
    write_text(tmp_path / "s.yaml", "")
    with pytest.raises(DataError, match="lacks the key `names`"):
        load(tmp_path / "s.yaml")


def test_a_yaml_file_without_names_still_gives_the_parts(tmp_path: Path):
    for day, photos in (("monday", TRAIN), ("friday", TEST)):
        save(tmp_path / day, photos, ".txt")
    write_text(tmp_path / "data.yaml", "train: monday\nval: friday\nnc: 3")
    dataset = load(tmp_path)
    assert (len(dataset.train_y), len(dataset.test_y)) == (len(TRAIN), len(TEST))


def test_even_a_small_folder_without_label_files_gets_a_note(tmp_path: Path):
    save(tmp_path / "images", draw_photos(10), ".txt", tmp_path / "labels")
    save(tmp_path / "images/new", [BLANK])
    assert noted(load(tmp_path), "not labelled yet", "images/new/a.png")


def test_a_note_does_not_quote_the_query_of_a_link(tmp_path: Path):
    listed = [BALL, BALL._replace(name="https://example.org/b.png?signature=secret")]
    dataset = load(one_photo(tmp_path, "c.json", json.dumps(coco_json(listed, ["ball"]))))
    assert noted(dataset, "not in the folder", "b.png") and not noted(dataset, "secret")


@pytest.mark.parametrize(
    "written",
    [
        "images\\a b.png",
        "..\\..\\label-studio\\media\\upload\\4\\cb0618f6-a b.png",
        "/data/local-files/?d=line/a%20b.png",
        "https://example.com/photos/A%20B.PNG?token=1",
    ],
)
def test_label_studio_paths_find_the_photo_in_the_folder(tmp_path: Path, written: str):
    save(tmp_path / "images", [BALL._replace(name="a b.png")])
    write_text(tmp_path / "result.json", json.dumps(coco_json([BALL._replace(name=written)], ["ball"])))
    assert_boxes(load(tmp_path), [BALL])


@pytest.mark.parametrize("format", ["coco", "coco in each folder", "yolo"])
def test_photos_of_one_name_in_two_folders_keep_their_own_labels(tmp_path: Path, format: str):
    photos = {"gone": TRAIN[2], "left": TRAIN[0], "right": TRAIN[1]}
    for folder, photo in photos.items():
        save(tmp_path / "images" / folder, [photo._replace(name="b.png" if folder == "gone" else "a.png")])
        if format == "yolo":
            write_text(tmp_path / f"labels/{folder}/a.txt", yolo_text(photo, CLASSES))
            write_text(tmp_path / "classes.txt", "\n".join(CLASSES))
        elif format != "coco":
            content = coco_json([photo._replace(name="a.png")], CLASSES)
            write_text(tmp_path / f"images/{folder}/labels.json", json.dumps(content))
    if format == "coco":
        listed = [photo._replace(name=f"{folder}/a.png") for folder, photo in photos.items()]
        write_text(tmp_path / "labels.json", json.dumps(coco_json(listed, CLASSES)))
    dataset = load(tmp_path)
    assert_boxes(dataset, [*TRAIN[:2], BLANK] if format == "yolo" else TRAIN[:2])
    assert noted(dataset, "labels whose photo is not in the folder")


@pytest.mark.parametrize(
    ("file", "text", "note"),
    [
        ("a.txt", f"{BALL_LINE} 0.93\n", "confidence"),
        ("a.txt", "\n0.0\t2e-1  .5 0.2 0.6 \n\n", ""),
        ("a.txt", "0 0.1 0.2 0.3 0.3 0.2 0.8", ""),
        ("a.txt", f"{BALL_LINE} 0.9 0.9 2 0 0 0", ""),
        ("a.txt", f"{BALL_LINE}\n{BALL_LINE}", "written twice"),
        ("a.txt", f"{BALL_LINE}\n0 0.5 0.5 0 0.1\n0 1.5 0.5 0.1 0.1", "without area"),
        ("c.json", ball_json(bbox=[], segmentation=[[10, 10, 20, 12, 15, 20], [30, 40, 25, 30, 20, 35]]), ""),
        ("c.json", ball_json(bbox=["10", 10.0, 20, 30], image_id="1", category_id=1.0), ""),
        ("c.json", ball_json(bbox=[30, 40, -20, -30]), "reversed"),
        ("c.json", ball_json(bbox=[0.1, 0.2, 0.2, 0.6]), "as fractions"),
        ("c.json", ball_json(bbox=[5, 15, 30, 20], attributes={"rotation": 90}), ""),
        ("c.json", ball_json(category_id=90).replace('"id": 1, "name"', '"id": 90, "name"'), ""),
        ("c.json", ball_json(bbox=[20, 20, 40, 60]).replace('100, "height": 50', '200, "height": 100'), "resized"),
        ("c.json", ball_json().replace('100, "height": 50', '50, "height": 100'), "is ignored"),
        ("c.json", ball_json().replace('100, "height": 50', 'null, "height": null'), ""),
        ("a.xml", voc_xml(BALL).replace(">100<", ">0<").replace(">10<", "> 10.0 <"), ""),
        ("a.xml", voc_xml(BALL).replace("a.png", "other.jpg"), ""),
        (
            "a.xml",
            voc_xml(BLANK._replace(boxes=[("ball", 5, 15, 35, 35)])).replace("<bndbox>", QUARTER_TURN + "<bndbox>"),
            "",
        ),
        ("renamed.xml", voc_xml(BALL), ""),
        ("a.xml", voc_xml(BALL).replace("<difficult>0", "<difficult>1"), "difficult"),
        ("a.xml", voc_xml(BALL).replace("<bndbox>", "<part><name>eye</name><bndbox/></part><bndbox>"), ""),
    ],
    ids=lambda value: value[:12],
)
def test_another_way_to_write_a_box_gives_that_box(tmp_path: Path, file: str, text: str, note: str):
    dataset = load(one_photo(tmp_path, file, text))
    assert_boxes(dataset, [BALL])
    assert noted(dataset, note, file) if note else not dataset.notes


def test_a_box_beyond_the_edge_is_cut_and_a_crowd_is_left_out(tmp_path: Path):
    dataset = load(one_photo(tmp_path, "c.json", ball_json(bbox=[80, -5, 40, 25])))
    assert_boxes(dataset, [BLANK._replace(boxes=[("ball", 80, 0, 100, 20)])])
    assert noted(dataset, "beyond the photo", "c.json")
    dataset = load(one_photo(tmp_path, "c.json", ball_json(iscrowd=1)))
    assert_boxes(dataset, [BLANK])
    assert noted(dataset, "iscrowd")


def test_class_names_that_differ_in_case_or_spaces_are_one_class(tmp_path: Path):
    save(tmp_path, [BLANK])
    write_text(tmp_path / "data.yaml", "names: [no, 'Red  cap ', Red cap, red cap]")
    write_text(tmp_path / "a.txt", "".join(f"{number} 0.{number + 2} 0.5 0.1 0.1\n" for number in range(4)))
    dataset = load(tmp_path)
    assert dataset.class_names == ("Red cap", "no")
    assert dataset.train_y[0][:, 4].tolist() == [1, 0, 0, 0]
    assert noted(dataset, "red cap as Red cap") and noted(dataset, "only in spaces")


@pytest.mark.parametrize(("encoding", "name"), [("gbk", "螺丝"), ("utf-16", "螺丝"), ("iso-8859-1", "Düse")])
def test_xml_is_read_in_its_declared_encoding(tmp_path: Path, encoding: str, name: str):
    save(tmp_path, [BLANK])
    text = f'<?xml version="1.0" encoding="{encoding}"?>' + voc_xml(BALL).replace("ball", name)
    (tmp_path / "a.xml").write_bytes(text.encode(encoding))
    assert load(tmp_path).class_names == (name,)


def test_class_numbers_without_names_become_the_names(tmp_path: Path):
    save(tmp_path, [BLANK])
    write_text(tmp_path / "a.txt", "10 0.5 0.5 0.1 0.1\n2 0.2 0.2 0.1 0.1\n")
    dataset = load(tmp_path)
    assert dataset.class_names == ("2", "10") and noted(dataset, "numbers but no names")


def test_each_photo_takes_one_of_two_formats(tmp_path: Path):
    save(tmp_path, TRAIN[:4], ".xml")
    save(tmp_path, TRAIN[2:], ".txt")
    write_text(tmp_path / "classes.txt", "\n".join(CLASSES))
    dataset = load(tmp_path)
    assert_boxes(dataset, TRAIN)
    assert noted(dataset, "Pascal VOC and YOLO")


# -- photos without objects, and parts -------------------------------------------------------


def test_photos_without_a_label_file_show_no_objects_and_many_get_a_note(tmp_path: Path):
    photos = draw_photos(12, 5, objects=(1, 1))
    write_box_photos(tmp_path, "yolo", photos)
    save(tmp_path / "plots", [BLANK])
    for count, has_note in ((1, False), (3, True)):
        for photo in photos[:count]:
            (tmp_path / "labels" / photo.name).with_suffix(".txt").unlink(missing_ok=True)
        dataset = load(tmp_path)
        assert_boxes(dataset, [BLANK] * count + photos[count:])
        assert noted(dataset, "not labelled yet") == has_note and noted(dataset, "left out", "plots/a.png")


@pytest.mark.parametrize("format", FORMATS)
def test_a_folder_without_any_box_has_no_classes(tmp_path: Path, format: str):
    dataset = load(write_box_photos(tmp_path, format, [BLANK], names=CLASSES))
    assert_boxes(dataset, [BLANK])
    assert dataset.class_names == () and noted(dataset, "none of its photos has a box")


def test_a_photo_of_both_lists_is_only_tested_on(tmp_path: Path):
    dataset = load(write_box_photos(tmp_path, "voc", trainval=[*TRAIN, *VAL, TEST[0]], val=VAL, test=TEST))
    assert_boxes(dataset, [*TRAIN, *VAL], TEST)
    assert noted(dataset, "only tested on", TEST[0].name) and not noted(dataset, "is not used")


def test_a_copy_of_a_test_photo_is_not_trained_on(tmp_path: Path):
    write_box_photos(tmp_path, "yolo", train=[*TRAIN, TEST[0]._replace(name="z.png")], test=TEST)
    assert_boxes(dataset := load(tmp_path), TRAIN, TEST)
    assert noted(dataset, "copies of test photos", "1 file (images/train/z.png)")


def test_a_test_part_without_labels_gives_way_to_the_validation_part(tmp_path: Path):
    write_box_photos(tmp_path, "yolo", train=TRAIN, val=VAL, test=TEST)
    shutil.rmtree(tmp_path / "labels/test")
    assert_boxes(load(tmp_path), TRAIN, VAL)


def test_one_part_or_the_same_part_twice_is_no_division(tmp_path: Path):
    write_box_photos(tmp_path, "yolo", val=TRAIN, names=CLASSES)
    assert_boxes(load(tmp_path), TRAIN)
    write_text(tmp_path / "data.yaml", "train: images/val\nval: images/val\nnames: [ball, brick, cone]")
    assert_boxes(load(tmp_path), TRAIN)


def test_a_test_folder_is_not_trained_on_but_a_test_rig_is(tmp_path: Path):
    write_box_photos(tmp_path / "a", "yolo", line=TRAIN, test=TEST)
    assert_boxes(load(tmp_path / "a"), TRAIN, TEST)
    write_box_photos(tmp_path / "b", "yolo", line=TRAIN, test_rig=TEST)
    assert_boxes(load(tmp_path / "b"), [*TRAIN, *TEST])


# -- pixels ----------------------------------------------------------------------------------


def assert_box_covers_brick(dataset: Dataset) -> None:
    is_brick = (np.abs(dataset.train_x[0].transpose(1, 2, 0) - np.array(COLOURS["brick"])) < 50).all(2)
    rows, columns = np.nonzero(is_brick)
    seen = (columns.min(), rows.min(), columns.max() + 1, rows.max() + 1)
    np.testing.assert_allclose(dataset.train_y[0][0, :4] * (2 * is_brick.shape[::-1]), seen, atol=1.5)


def brick_photo(name: str = "a.png") -> BoxPhoto:
    image = Image.new("RGB", (120, 60), "white")
    image.paste(COLOURS["brick"], (20, 5, 50, 25))
    return BoxPhoto(name, image, [("brick", 20, 5, 50, 25)])


@pytest.mark.parametrize("fit", ["stretch", "pad", "crop"])
def test_boxes_follow_the_fit(tmp_path: Path, fit: Any):
    photo = brick_photo()
    photo.boxes.append(("ball", 110, 0, 120, 10))
    dataset = load(write_box_photos(tmp_path, "voc", [photo]), image_input=ImageInput((64, 80), fit=fit))
    assert_box_covers_brick(dataset)
    assert len(dataset.train_y[0]) == (1 if fit == "crop" else 2)
    assert noted(dataset, "objects are lost") == (fit == "crop")


@pytest.mark.parametrize("orientation", range(2, 9))
def test_boxes_on_the_stored_pixels_turn_with_the_photo(tmp_path: Path, orientation: int):
    photos = [brick_photo("a.jpg"), brick_photo("b.jpg")]
    photos[0].image.getexif()[0x0112] = orientation
    photos[1].image.getexif()[0x0112] = 6  # it shows what the tool did with the orientations that keep the size
    dataset = load(write_box_photos(tmp_path, "voc", photos))
    assert_box_covers_brick(dataset)
    assert noted(dataset, "without the EXIF rotation")


@pytest.mark.parametrize("format", FORMATS)
def test_boxes_on_the_upright_photo_stay(tmp_path: Path, format: str):
    photo = brick_photo("a.jpg")
    (file,) = write_box_photos(tmp_path, format, [photo]).rglob("a.jpg")
    exif = Image.Exif()
    exif[0x0112] = 6
    photo.image.transpose(Image.Transpose.ROTATE_90).save(file, exif=exif)
    dataset = load(tmp_path)
    assert_box_covers_brick(dataset)
    assert noted(dataset, "EXIF") == (format == "yolo")


def test_only_a_photo_that_may_be_cut_short_is_decoded_in_advance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    write_box_photos(tmp_path, "yolo", TRAIN)
    first, second = (tmp_path / "images" / photo.name for photo in TRAIN[:2])
    first.write_bytes(first.read_bytes()[:2000])
    decoded: list[Path] = []
    decode = ImageRowReader._decode_file
    monkeypatch.setattr(ImageRowReader, "_decode_file", lambda self, file: decoded.append(file) or decode(self, file))
    dataset = load(tmp_path, read_mode="lazy", caches_images=False)
    assert decoded == [first] and noted(dataset, first.name, "truncated")
    assert_boxes(dataset, TRAIN[1:])
    second.unlink()
    with pytest.raises(DataError, match="keep the files in place"):  # no other photo may stand in
        np.asarray(dataset.train_x)


# -- errors ----------------------------------------------------------------------------------

ENTITIES = "".join(f'<!ENTITY e{level} "{f"&e{level - 1};" * 10}">' for level in range(1, 10))
ALIASES = "".join(f"l{level}: &l{level} [{f'*l{level - 1}, ' * 9}]\n" for level in range(1, 12))
BAD_FILES = {
    "pixels": ("a.txt", "0 20 25 20 30", "a.txt, line 1, seems to hold pixels"),
    "short line": ("a.txt", f"{BALL_LINE}\n0 0.5 0.5 secret", "line 2, does not hold a class number"),
    "nan": ("a.txt", "0 nan 0.5 0.1 0.1", "does not hold a class number"),
    "unnamed": ("a.txt", "1 0.5 0.5 0.1 0.1", "class number without a name"),
    "many boxes": ("a.txt", f"{BALL_LINE}\n" * 10_001, "more than 10000 boxes"),
    "huge": ("a.txt", " " * (5 << 20), "larger than 4 MiB"),
    "no photo": ("b.txt", BALL_LINE, "none of its labels belongs to one of its photos"),
    "cut json": ("c.json", ball_json()[:-30], "not complete and valid JSON"),
    "deep json": ("c.json", '{"images": [], "categories": ' + "[" * 100_000, "not complete and valid JSON"),
    "bbox": ("c.json", ball_json(bbox=[1, 2, "secret", 4]), "row 1 of annotations, has a bbox"),
    "category": ("c.json", ball_json(category_id=7), "not named in categories"),
    "ids": ("c.json", ball_json().replace('"images": [', '"images": [{"id": 1}, '), "without an id of their own"),
    "cut xml": ("a.xml", voc_xml(BALL)[:-30], "not complete and valid XML"),
    "no edge": ("a.xml", voc_xml(BALL).replace(">30<", ">secret<"), "lacks a number"),
    "no name": ("a.xml", voc_xml(BALL).replace("ball", " "), "class name is empty"),
    "entities": ("a.xml", f'<!DOCTYPE a [<!ENTITY e0 "x">{ENTITIES}]><annotation>&e9;</annotation>', "XML entities"),
    "aliases": ("data.yaml", f"l0: &l0 [x]\n{ALIASES}names: *l11", "neither a list nor a name"),
    "yaml": ("data.yaml", "names: [secret", "not valid YAML"),
}


@pytest.mark.parametrize("case", BAD_FILES)
def test_a_bad_file_is_refused_without_quoting_it(tmp_path: Path, case: str):
    file, text, message = BAD_FILES[case]
    with pytest.raises(DataError, match=message) as raised:
        load(one_photo(tmp_path, file, text))
    problem = problem_of(raised.value)
    assert "secret" not in problem and "…" not in problem.unsealed and str(tmp_path) not in problem.public


@pytest.mark.parametrize("entry", ["{}", "[]", '{"id":0}'])
def test_a_coco_file_of_tiny_entries_is_refused_before_it_is_parsed(tmp_path: Path, monkeypatch, entry: str):
    text = ball_json()[:-1] + f', "licenses": [{",".join([entry] * (1_000_000 // (len(entry) + 1)))}]}}'
    monkeypatch.setattr(headroom, "available_bytes", lambda: 10_000_000)
    monkeypatch.setattr(coco, "read_bytes", None)
    with pytest.raises(DataError, match=r"c\.json takes \d+ MB of memory, and 7 MB are free; export the labels as"):
        load(one_photo(tmp_path, "c.json", text))


@pytest.mark.parametrize("outline", [{}, {"segmentation": []}, {"segmentation": [[10, 10, 30, 10, 30, 40, 10, 40]]}])
def test_an_ordinary_coco_file_of_that_size_fits_into_the_same_memory(tmp_path: Path, monkeypatch, outline):
    content = json.loads(ball_json(**outline))
    (box,) = content["annotations"]
    count = 1_000_000 // len(json.dumps(box | {"id": 10_000}, separators=(",", ":")))
    content["annotations"] += [box | {"id": 10_000 + number, "image_id": 2} for number in range(count)]
    monkeypatch.setattr(headroom, "available_bytes", lambda: 10_000_000)
    assert_boxes(load(one_photo(tmp_path, "c.json", json.dumps(content, separators=(",", ":")))), [BALL])


def test_a_path_that_leaves_the_folder_is_not_followed(tmp_path: Path):
    save(tmp_path, [BALL._replace(name="outside.png")])
    save(tmp_path / "set", [BALL])
    listed = [BALL, *(BALL._replace(name=name) for name in ("../outside.png", str(tmp_path / "outside.png")))]
    write_text(tmp_path / "set/c.json", json.dumps(coco_json(listed, ["ball"])))
    dataset = load(tmp_path / "set")
    assert_boxes(dataset, [BALL])
    assert noted(dataset, "not in the folder", "outside.png")


@pytest.mark.parametrize("write", [coco_cvat, coco_roboflow, yolo_roboflow, yolo_darknet, voc_lists_by_class, None])
def test_a_classifier_is_told_of_the_detector(tmp_path: Path, write: Any):
    write(tmp_path) if write else save(tmp_path, TRAIN, ".txt")
    try:
        text = load(tmp_path, boxes=False).notes[0]
    except DataError as error:
        text = problem_of(error).public
    assert "model: {name: detector}" in text


def test_folders_of_classes_serve_a_classifier_unless_they_hold_boxes(tmp_path: Path):
    save(tmp_path / "images/good", TRAIN)
    save(tmp_path / "images/bad", VAL)
    write_text(tmp_path / "images/classes.txt", "good\nbad\n")
    assert not noted(load(tmp_path, boxes=False), "detector")
    with pytest.raises(DataError, match=r"a detector needs boxes.*choose a classifier"):
        load(tmp_path)
    save(tmp_path / "images/bad", VAL, ".xml")
    with pytest.raises(DataError, match=r"detector.*move the Pascal VOC files"):
        load(tmp_path, boxes=False)
