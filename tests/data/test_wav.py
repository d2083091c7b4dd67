"""Sounds from WAV files: one real sound in several widths, and every fault word by word."""

import io
import shutil
import struct
import wave
from pathlib import Path

import numpy as np
import pytest
import soundfile
from refusals import refused

from mpitrain.data import load

PLUCK = Path(__file__).parent / "pluck"
LENGTH = 3307  # moments


@pytest.fixture
def folder(tmp_path):
    """Classes `low` and `string` of 6 files each: the real sound in 16 bits, in `low` a part of it."""
    for name in ("low", "string"):
        (tmp_path / name).mkdir()
        for i in range(6):
            shutil.copy(PLUCK / "pluck-pcm16.wav", tmp_path / name / f"{i}.wav")
    for i in range(6):
        write(tmp_path / "low" / f"{i}.wav", np.full((100 + i, 2), -i, np.int16))
    return tmp_path


def write(path, numbers, rate=11025):
    with wave.open(str(path), "wb") as sound:
        sound.setnchannels(numbers.shape[1])
        sound.setsampwidth(numbers.dtype.itemsize)
        sound.setframerate(rate)
        sound.writeframes(numbers.tobytes())


def real_sound():
    with wave.open(str(PLUCK / "pluck-pcm16.wav")) as sound:
        return np.frombuffer(sound.readframes(LENGTH), "<i2").reshape(-1, 2)


def test_contents(folder):
    (folder / ".hidden").touch()
    (folder / "low" / ".hidden").touch()
    data = load("wav", folder)
    assert (data.kind, data.shape, data.classes, data.count, data.test_count) == ("series", (LENGTH, 2), 2, 11, 1)
    np.testing.assert_array_equal(data.train_targets[:], [0] * 6 + [1] * 5)
    np.testing.assert_array_equal(data.train_inputs[np.array([7])][0], real_sound() / np.float32(32768))
    low = data.train_inputs[np.array([3])][0]
    assert (low[:103] == np.float32(-3 / 32768)).all() and np.isnan(low[103:]).all()
    sounds, labels = data.batch(np.array([3, 7]))
    assert not sounds[0, 103:].any() and sounds.dtype == np.float32 and labels.tolist() == [0, 1]
    np.testing.assert_array_equal(data.test_batch(slice(None))[0][0], sounds[1])


def test_one_sound_in_every_width(folder):
    """The files agree to what their bits can tell."""
    for i, width in enumerate((8, 16, 24)):
        shutil.copy(PLUCK / f"pluck-pcm{width}.wav", folder / "string" / f"{i}.wav")
    write(folder / "string" / "3.wav", real_sound().astype(np.int32) << 16)
    write(folder / "low" / "0.wav", np.array([[128, 0], [192, 255]], np.uint8))
    data = load("wav", folder)
    np.testing.assert_array_equal(data.train_inputs[np.array([0])][0, :2], [[0, -1], [0.5, 127 / 128]])  # by the format
    eight, sixteen, twenty_four, thirty_two = data.train_inputs[np.arange(6, 10)].astype(np.float64)
    np.testing.assert_array_equal(sixteen, thirty_two)
    assert -1 <= twenty_four.min() < -0.1 and 0.1 < twenty_four.max() < 1
    for coarse, apart in ((eight, 1 / 120), (sixteen, 1 / 4096)):  # 8 bits rounded down, 16 with a little noise
        assert np.abs(twenty_four - coarse).max() < apart


PATH = "string/2.wav"
WHOLE = (PLUCK / "pluck-pcm16.wav").read_bytes()


@pytest.mark.parametrize("content", [b"", WHOLE[:30], b"FORM" + WHOLE[4:]])
def test_a_file_that_is_no_sound(folder, content):
    (folder / PATH).write_bytes(content)
    line = refused(load, "wav", folder)
    assert line.startswith(f"{folder}/{PATH}: no sound (") and line.endswith("or the like; replace or remove it")


@pytest.mark.parametrize(("subtype", "width"), [("PCM_16", 2), ("FLOAT", 4)])
def test_a_truncated_file(folder, subtype, width):
    soundfile.write(folder / PATH, real_sound(), 11025, subtype)
    (folder / PATH).write_bytes((folder / PATH).read_bytes()[:-200])
    nbytes = 2 * width * LENGTH
    assert refused(load, folder) == (
        f"{folder}/{PATH}: truncated, {nbytes - 200} bytes of sound, expected {nbytes} as in the header; fetch it again"
    )


@pytest.mark.parametrize(
    ("name", "how"),
    [("2.wav", {"subtype": "FLOAT"}), ("2.WAV", {"format": "WAVEX", "subtype": "PCM_24"}), ("2.flac", {})],
)
def test_other_formats_hold_the_same_sound(folder, name, how):
    (folder / PATH).unlink()
    soundfile.write(folder / "string" / name, real_sound() / 32768, 11025, **how)
    whole = load(folder, schema=load(folder).schema)
    np.testing.assert_allclose(whole.test_inputs[8], real_sound() / 32768, atol=1 / 32768)


def test_another_rate_and_one_channel_are_converted(folder):
    def tone(rate, count):
        return 0.5 * np.sin(2 * np.pi * 440 * np.arange(count) / rate)

    soundfile.write(folder / PATH, tone(48000, 9600), 48000, "FLOAT")
    whole = load(folder, schema=load(folder).schema)
    np.testing.assert_allclose(whole.test_inputs[8][100:2100], np.c_[2 * (tone(11025, 2100)[100:],)], atol=1e-3)
    assert whole.report.notes == (
        f"1 sound converted from another rate to 11,025 Hz: {PATH}",
        f"1 sound converted to 2 channels: {PATH}",
    )


def test_one_long_sound_is_cut_and_named(folder):
    write(folder / PATH, np.tile(real_sound(), (100, 1)))
    data = load(folder)
    assert data.shape == (LENGTH, 2)
    assert data.report.notes == (f"1 sound cut after 3,307 samples (0.3 s; --sequence sets the length): {PATH}",)
    assert load(folder, sequence=5000).shape == (5000, 2)


def test_whole_numbers_need_no_extra_and_others_say_which(folder, without):
    without("soundfile")
    assert load(folder).count == 10
    soundfile.write(folder / PATH, real_sound(), 11025, "FLOAT")
    assert refused(load, folder) == (
        f'{folder}/{PATH}: no WAV file of whole numbers, so it needs soundfile: pip install "mpitrain[audio]"'
    )


def written(**how):
    file = io.BytesIO()
    soundfile.write(file, real_sound() / 32768, 11025, **how)
    return bytearray(file.getvalue())


def as_the_ninth(folder, name, content, **options):
    """Return what becomes of a file in the place of `PATH`, and the notes."""
    (folder / PATH).unlink()
    (folder / "string" / name).write_bytes(content)
    whole = load(folder, schema=load(folder, **options).schema)
    return whole.test_inputs[8], whole.report.notes


@pytest.mark.thorough(except_for=["sox-PCM_24"])
@pytest.mark.parametrize("subtype", ["PCM_16", "PCM_24", "FLOAT"])
@pytest.mark.parametrize("size", [0xFFFFFFFF, 0x7FFFF000, 0, 1200], ids=["ffmpeg", "sox", "zero", "first block"])
def test_wav_from_a_pipe(folder, size, subtype):
    content = written(format="WAV", subtype=subtype)
    at = content.index(b"data") + 4
    struct.pack_into("<I", content, 4, min(size + at - 4, 0xFFFFFFFF))
    struct.pack_into("<I", content, at, size)
    sound, notes = as_the_ninth(folder, "2.wav", content)
    np.testing.assert_allclose(sound, real_sound() / 32768, atol=1 / 32768)
    assert notes == ()
    assert any("as in earlier releases" in note for note in load("wav", folder).report.notes) == (size == 1200)


@pytest.mark.parametrize(
    ("name", "form", "lengths"), [("2.wav", "RF64", slice(20, 44)), ("2.flac", "FLAC", slice(22, 42))]
)
def test_other_formats_from_a_pipe(folder, name, form, lengths):
    content = written(format=form, subtype="PCM_16")
    content[lengths] = bytes(lengths.stop - lengths.start)
    np.testing.assert_allclose(as_the_ninth(folder, name, content)[0], real_sound() / 32768, atol=1 / 32768)


def test_mp3_from_a_pipe_is_read_to_its_end(folder):
    """It begins loud, so that a decoder which guesses from the first frame takes it for short."""
    noise = np.random.default_rng(0).normal(0, 0.2, (4000, 2))
    soundfile.write(file := io.BytesIO(), np.r_[noise, np.zeros((30000, 2)), noise], 11025, format="MP3")
    content = file.getvalue()
    content = content[content.index(content[:2], content.index(b"Xing")) :]
    assert soundfile.info(io.BytesIO(content)).frames < 30000
    sound, _ = as_the_ninth(folder, "2.mp3", content, sequence=40000)
    assert sound[35500:38000].std() > 0.1 > sound[10000:30000].std()


def test_tags_after_the_sound_are_no_sound(folder):
    sound, _ = as_the_ninth(folder, "2.wav", written(format="WAV") + b"TAG" + b"x" * 125, sequence=4000)
    assert np.isnan(sound[LENGTH:]).all()
