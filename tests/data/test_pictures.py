"""Folders of images: classes, parts, modes, EXIF and augmentation."""

import numpy as np
import pytest
from own_files import write_photos
from PIL import Image
from refusals import refused

from mpitrain.data import load
from mpitrain.data.samples.augment import crop_and_flip

PIXELS = np.random.default_rng(0).integers(256, size=(8, 6, 3), dtype=np.uint8)


def decoded(tmp_path, name, image, **options):
    """What becomes of one image among others of 8 x 6 pixels in colour."""
    for number in range(10):
        (tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.fromarray(PIXELS).save(tmp_path / "ab"[number % 2] / f"{number}.png")
    schema = load(tmp_path).schema
    image.save(tmp_path / "b" / name, **options)
    return load(tmp_path, schema=schema).test_inputs[-1]


@pytest.mark.parametrize(("orientation", "turns"), [(1, 0), (3, 2), (6, 1), (8, 3)])
def test_images_stand_upright_as_exif_says(tmp_path, orientation, turns):
    """6 says that the stored image must be turned clockwise."""
    exif = Image.Exif()
    exif[0x0112] = orientation
    np.testing.assert_array_equal(
        decoded(tmp_path, "z.png", Image.fromarray(np.rot90(PIXELS, turns)), exif=exif), PIXELS
    )


@pytest.mark.parametrize(
    ("name", "image", "colour"),
    [
        ("z.png", Image.new("L", (60, 90), 77), [77, 77, 77]),
        ("z.png", Image.new("RGBA", (3, 3), (9, 9, 9, 0)), [255, 255, 255]),
        ("z.png", Image.new("I;16", (6, 8), 257 * 100), [100, 100, 100]),
        ("z.gif", Image.new("RGB", (6, 8), (10, 20, 30)).quantize(), [10, 20, 30]),
        ("z.tif", Image.new("CMYK", (6, 8), (255, 0, 0, 0)), [0, 255, 255]),
        ("z.JPEG", Image.new("RGB", (640, 480), (200, 100, 50)), [200, 100, 50]),
    ],
)
def test_every_mode_and_size(tmp_path, name, image, colour):
    np.testing.assert_allclose(decoded(tmp_path, name, image), np.broadcast_to(colour, (8, 6, 3)), atol=1.01)


def test_classes_are_folders_and_other_files_are_counted(tmp_path):
    write_photos(tmp_path)
    for name in ("README.txt", "dark/.DS_Store", "dark/._00.png"):
        (tmp_path / name).write_text("no image")
    data = load(tmp_path, image_size=(4, 5))
    assert (data.shape, data.schema.classes, data.test_targets[:].tolist()) == (
        (4, 5, 3),
        ("dark", "light"),
        [0, 0, 1, 1],
    )
    np.testing.assert_array_equal(data.train_inputs[:].mean(axis=(1, 2, 3)) > 75, data.train_targets[:])
    assert data.report.notes[0] == "3 files passed over as not images: 1 .txt, 1 .DS_Store, 1 .png"


@pytest.mark.parametrize(
    "names",
    ["train val", "training_set test_set", "seg_train/seg_train seg_test/seg_test", "all/TrainData all/TestData"],
)
def test_parts_are_folders_too_and_may_lack_a_class(tmp_path, names):
    train, held = names.split()
    write_photos(tmp_path / train, 12, ("a", "b", "c"))
    write_photos(tmp_path / held, 4, ("b", "c"))
    data = load(tmp_path)
    assert (data.count, data.schema.classes, data.test_targets[:].tolist()) == (12, ("a", "b", "c"), [1, 1, 2, 2])


def test_a_class_may_be_named_train_and_a_folder_may_wrap_all(tmp_path):
    write_photos(tmp_path / "unpacked", 20, ("car", "train/steam"))
    assert load(tmp_path).schema.classes == ("car", "train")


def test_what_is_wrong_is_named(tmp_path, monkeypatch):
    write_photos(tmp_path)
    assert refused(load, tmp_path / "dark") == (
        f"{tmp_path}/dark: images without classes, expected one folder of images for each class; move them into such "
        f"folders"
    )
    assert (
        refused(load, tmp_path, target="x")
        == f"--target: expected none for {tmp_path.name}, whose format (image files) has no use for it"
    )
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 50)
    assert "dark/00.png: more than 100 pixels; to allow it, set MPITRAIN_MAX_MIB" in refused(load, tmp_path)
    monkeypatch.setenv("MPITRAIN_MAX_MIB", "1")
    assert load(tmp_path).count == 36
    (path := tmp_path / "light/03.png").write_bytes(path.read_bytes()[:200])
    assert refused(load, tmp_path).startswith(f"{path}: no whole image (")


def test_augmented_images_are_crops_and_flips_that_depend_on_the_sample_alone():
    image = np.arange(1, 1 + 16 * 8, dtype=np.float32).reshape(16, 8, 1)
    wide = np.pad(image, ((2, 2), (1, 1), (0, 0)))
    possible = {
        whole[y : y + 16, x : x + 8].tobytes() for whole in (wide, wide[:, ::-1]) for y in range(5) for x in range(3)
    }
    images, samples = np.repeat([image], 500, axis=0), np.arange(500)
    found = crop_and_flip(images, samples, seed=1, epoch=0)
    assert {one.tobytes() for one in found} == possible
    np.testing.assert_array_equal(crop_and_flip(images[:3], samples[[9, 4, 7]], 1, 0), found[[9, 4, 7]])
    for seed, epoch in ((2, 0), (1, 1)):
        assert (crop_and_flip(images, samples, seed, epoch) == found).all(axis=(1, 2, 3)).mean() < 0.1
