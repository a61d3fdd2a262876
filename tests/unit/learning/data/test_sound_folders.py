"""Folders of WAV files as a data set."""

import io
import os
import tracemalloc

import numpy as np
import pytest
import soundfile

from fog_common.disclosure import problem_of
from fog_common.wire.data.inputs import ExampleSummary
from fog_common.wire.data.media import SoundInput
from fog_common.wire.data.notes import with_unsealed_form
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.contents import describe_dataset
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import compute_moments
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.data.sound import decode_sound
from fog_learning.data.stats.measure import read_dataset_columns
from fog_learning.data.train_test import split_for_evaluation
from fog_learning.job.sections import Data
from fog_learning.job.table_format import TableFormat
from support.wav import compressed, tone, wav

CLIP = 1600


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def level(number, clips=1.0):
    """Return a recording in which every sample tells its number."""
    return wav(np.full(round(clips * CLIP), number / 128))


def numbers(x):
    return (np.asarray(x)[:, 0, 0] * 128).round().astype(int).tolist()


def load(path, **options):
    return load_dataset(
        "s", {"s": str(path)}, {}, LoadOptions(**{"read_mode": "lazy", "input_shape": (1, CLIP)} | options)
    )


def noted(dataset, text):
    return any(text in note for note in dataset.notes)


@pytest.mark.parametrize("read_mode", ["lazy", "whole"])
def test_a_clip_is_what_the_served_model_makes_of_its_file(tmp_path, read_mode):
    stereo = wav(np.stack([tone(440, 44_100, 1.2), tone(900, 44_100, 1.2)], 1), 44_100, 24)
    short = wav(tone(300, 8000, 0.2), 8000, 32, floats=True)
    write(tmp_path, {"s/hum/a.WAV": stereo, "s/tick/deep/b.wav": short})
    dataset = load(tmp_path, input_shape=(), read_mode=read_mode)
    assert (dataset.sound, dataset.class_names) == (SoundInput(16_000, 16_000, min_length=3200), ("hum", "tick"))
    assert isinstance(dataset.train_x, np.ndarray) == (read_mode == "whole")
    expected = [decode_sound(content, dataset.sound)[0] for content in (stereo, short)]
    assert np.array_equal(np.asarray(dataset.train_x)[:, 0], expected)
    assert noted(dataset, "2 sample rates, from 8000 to 44100")
    assert noted(dataset, "without sound above 8000 Hz")
    assert noted(dataset, "mostly with silence: 1 file (tick/deep/b.wav)")


@pytest.mark.parametrize(
    ("clips", "starts"), [(1.04, [0]), (1.4, [0, 640]), (2.25, [0, 1600, 2000]), (2.75, [0, 1600, 2800])]
)
def test_a_long_recording_is_cut_into_clips(tmp_path, clips, starts):
    samples = np.arange(round(clips * CLIP)) / 2**15
    write(tmp_path, {"only/a.wav": wav(samples)})
    dataset = load(tmp_path, hold_out_test=False)
    assert np.array_equal(np.asarray(dataset.train_x)[:, 0], [samples[start : start + CLIP] for start in starts])
    assert dataset.class_names == ("only",)
    assert noted(dataset, "cut into examples of 0.1 s") == (len(starts) > 1)


def test_the_notes_keep_their_settings_when_they_leave_the_node(tmp_path):
    write(tmp_path, {"only/a.wav": wav(tone(440, 44_100, 1.0), 44_100)})
    sent = "; ".join(with_unsealed_form(note).unsealed for note in load(tmp_path, hold_out_test=False).notes)
    assert "examples of 0.1 s" in sent and "[1, 16000 x SECONDS]" in sent and "resampled to 16000 samples" in sent


def test_a_private_job_takes_one_clip_of_each_recording(tmp_path):
    write(tmp_path, {"a/1.wav": level(1, 5), "b/2.wav": level(2, 5)})
    dataset = load(tmp_path, private=True)
    assert numbers(dataset.train_x) == [1, 2]
    assert noted(dataset, "only the first 0.1 s are used of 2 files")


@pytest.mark.parametrize("seconds", [0.5, 5])
def test_no_recording_decides_which_length_a_private_anomaly_model_takes(tmp_path, seconds):
    write(tmp_path, {f"{number}.wav": level(number, seconds) for number in range(5)})
    sound = load(tmp_path, private=True, labelled=False).sound
    assert 0.99 * sound.length < sound.min_length <= sound.length


def test_whole_recordings_of_each_class_are_held_out(tmp_path):
    write(tmp_path, {f"many/{number}.wav": level(number, 4) for number in range(10)})
    write(tmp_path, {"two/long.wav": level(20, 30), "two/short.wav": level(21, 2)})
    dataset = load(tmp_path)
    assert set(numbers(dataset.train_x)).isdisjoint(numbers(dataset.test_x))
    assert np.bincount(dataset.test_y).tolist() == [8, 2]
    assert dataset.train_y.tolist() == [number >= 20 for number in numbers(dataset.train_x)]
    undivided = load(tmp_path, hold_out_test=False)
    _, held_out = split_for_evaluation(undivided, 0.2)
    assert numbers(undivided.train_x[held_out]) == numbers(dataset.test_x)


def test_the_end_of_the_only_recording_of_a_class_is_held_out(tmp_path):
    write(tmp_path, {f"{name}/1.wav": wav(np.arange(10).repeat(CLIP) / 128) for name in "ab"})
    dataset = load(tmp_path)
    assert (numbers(dataset.test_x), dataset.test_y.tolist()) == ([8, 9, 8, 9], [0, 0, 1, 1])
    assert noted(dataset, "come from one recording")


def test_the_folders_train_and_test_are_the_parts(tmp_path):
    files = {"train/a/1": 1, "train/b/2": 2, "test/b/3": 3, "val/a/4": 4}
    write(tmp_path, {f"{name}.wav": level(number, 2) for name, number in files.items()})
    dataset = load(tmp_path)
    assert (numbers(dataset.train_x), dataset.train_y.tolist()) == ([1, 1, 2, 2], [0, 0, 1, 1])
    assert (numbers(dataset.test_x), dataset.test_y.tolist()) == ([3, 3], [1, 1])
    assert noted(dataset, "val is not used")


def test_a_class_may_be_called_train(tmp_path):
    write(tmp_path, {"train/1.wav": level(1), "car/2.wav": level(2)})
    assert load(tmp_path).class_names == ("car", "train")


@pytest.mark.parametrize(
    ("names", "train", "test"), [(["a", "b"], [0, 1], []), (["train/a", "train/b", "test/c"], [0, 1], [2])]
)
def test_plain_files_serve_only_a_job_without_labels(tmp_path, names, train, test):
    write(tmp_path, {f"{name}.wav": level(number) for number, name in enumerate(names)})
    dataset = load(tmp_path, labelled=False)
    assert (numbers(dataset.train_x), numbers(dataset.test_x)) == (train, test)
    with pytest.raises(DataError, match="has no classes; put the recordings into a folder for each class"):
        load(tmp_path)
    contents = describe_dataset("s", str(tmp_path), headers_only=True)
    assert (contents.rows, contents.shape, contents.problem) == (2, (1, 16_000), "")


def test_one_file_is_a_data_set_without_labels(tmp_path):
    write(tmp_path, {"day.wav": level(7, 5)})
    dataset = load(tmp_path / "day.wav", labelled=False)
    assert (numbers(dataset.train_x), numbers(dataset.test_x)) == ([7] * 4, [7])


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("x.wav", b"", "is empty"),
        ("x.wav", wav([]), "has no samples"),
        ("x.wav", level(1)[:100], "is truncated"),
        ("x.wav", wav([0.1], bits=8, tag=7), "is compressed"),
        ("x.mp3", b"ID3" + bytes(40), "is not a WAV, FLAC or Ogg file"),
        ("x.wav", wav([0.0] * 3 * CLIP + [np.nan] * CLIP, bits=32, floats=True), "holds floats that are not finite"),
    ],
    ids=["empty", "no samples", "truncated", "compressed", "mp3", "nan"],
)
def test_a_broken_file_is_left_out_with_a_note(tmp_path, name, content, reason):
    write(tmp_path, {f"a/{name}": content})
    with pytest.raises(DataError, match=f"none of its recordings can be read; {name} {reason}") as caught:
        load(tmp_path)
    assert name not in problem_of(caught.value).public
    write(tmp_path, {"a/1.wav": level(1), "b/2.wav": level(2)})
    dataset = load(tmp_path)
    assert (numbers(dataset.train_x), dataset.train_y.tolist()) == ([1, 2], [0, 1])
    assert noted(dataset, f"left out 1 file (a/{name}), which {reason}")


def test_flac_files_are_rows_beside_wav_files(tmp_path):
    write(tmp_path, {"a/1.wav": level(1), "b/2.flac": compressed(soundfile.read(io.BytesIO(level(2)))[0])})
    dataset = load(tmp_path)
    assert (numbers(dataset.train_x), dataset.train_y.tolist()) == ([1, 2], [0, 1])


def test_a_pipe_and_a_dangling_link_are_left_out(tmp_path):
    write(tmp_path, {"a/1.wav": level(1)})
    os.mkfifo(tmp_path / "a/pipe.wav")
    (tmp_path / "a/link.wav").symlink_to("gone.wav")
    dataset = load(tmp_path)
    assert noted(dataset, "(a/pipe.wav), which is not a regular file")
    assert noted(dataset, "(a/link.wav), which cannot be read")


def test_a_file_that_changes_during_the_job_is_replaced_by_one_of_its_class(tmp_path):
    write(tmp_path, {f"{'aaaab'[number]}/{number}.wav": level(number) for number in range(5)})
    dataset = load(tmp_path, hold_out_test=False)
    write(tmp_path, {"a/0.wav": level(9, 0.5), "a/1.wav": level(1, 2), "a/2.wav": wav(tone(440, 8000), 8000)})
    (tmp_path / "a/3.wav").unlink()
    assert numbers(dataset.train_x) == [1, 1, 1, 1, 4]
    (tmp_path / "b/4.wav").unlink()
    with pytest.raises(DataError, match="no other recording of its folder is left"):
        numbers(dataset.train_x)


def test_memory_does_not_grow_with_the_recordings(tmp_path):
    def peak_bytes(seconds):
        write(tmp_path, {"day.wav": wav(np.zeros(16_000 * seconds))})
        tracemalloc.start()
        try:
            dataset = load(tmp_path, labelled=False, input_shape=())
            compute_moments(dataset.train_x, dataset.train_y)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(200) + 1e6 > peak_bytes(600)


def test_a_table_beside_recordings_is_the_data_set_unless_the_model_takes_sound(tmp_path):
    write(tmp_path, {"a/1.wav": level(1), "b/2.wav": level(2), "rows.csv": b"size,label\n1,a\n2,b\n"})
    table = load(tmp_path, input_shape=())
    assert table.features == ("size",)
    assert noted(table, "its recordings are not read; to train on them, move the other data files")
    assert noted(load(tmp_path), "left out, as not wav, flac or ogg: 1 file (rows.csv)")


def test_a_text_that_is_no_data_set_does_not_hide_the_recordings(tmp_path):
    write(tmp_path, {"a/1.wav": level(1), "b/2.wav": level(2), "terms.txt": b"Use it, but say so.\nThanks\n"})
    assert load(tmp_path, input_shape=()).class_names == ("a", "b")


def test_a_stray_recording_does_not_hide_the_error_of_a_table(tmp_path):
    write(tmp_path, {"beep.wav": level(1), "rows.csv": b"size,weight\n1,2\n3,4\n"})
    with pytest.raises(DataError, match=r"data\.label"):
        load(tmp_path, input_shape=())


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"input_shape": (2, CLIP)}, r"set model.input_shape to \[1, SAMPLES\]"),
        ({"input_shape": (CLIP,)}, r"set model.input_shape to \[1, SAMPLES\]"),
        ({"label": "state"}, "remove data.label"),
    ],
)
def test_a_setting_that_does_not_suit_recordings_is_refused(tmp_path, options, error):
    write(tmp_path, {"a/1.wav": level(1)})
    with pytest.raises(DataError, match=error):
        load(tmp_path, **options)


@pytest.mark.parametrize("folder", ["", "hum/"])
def test_the_statistics_of_recordings_are_those_of_their_loudness(tmp_path, folder):
    write(tmp_path, {f"{folder}a.wav": wav(tone(400, 16_000, 1)), f"{folder}b.wav": level(0)})
    source = read_dataset_columns("s", tmp_path, "", TableFormat())
    assert (source.shape, source.label) == ((1, 16_000), "label" if folder else "")
    assert source.columns["loudness (dB)"].values == pytest.approx([10 * np.log10(0.125), -120], abs=0.01)


def test_a_table_that_fits_the_model_is_read_in_place_of_the_recordings_beside_it(tmp_path):
    write(tmp_path, {f"{name}/{number}.wav": level(number) for name in "ab" for number in range(5)})
    (tmp_path / "rows.csv").write_text("heat,label\n" + "".join(f"{row * row},{row % 2}\n" for row in range(20)))
    dataset = load(tmp_path, input_shape=(1,))
    assert (dataset.features, len(dataset.train_y) + len(dataset.test_y)) == (("heat",), 20)


def test_a_model_takes_recordings_as_short_as_those_of_any_node():
    summaries = [ExampleSummary((1, 100), sound=SoundInput(100, 100, min_length=length)) for length in (99, 50, 99)]
    assert derive_model_inputs(Data("hall", scale="none"), summaries).sound.min_length == 50
