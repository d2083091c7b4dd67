"""Folders of images: classes, parts, modes, EXIF and augmentation."""

import json

import numpy as np
import pytest
from deep_images import png_bytes, tiff_bytes
from editions import as_released
from own_files import write_photos
from PIL import Image
from refusals import refused

from mpitrain.data import load, preprocessing_of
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


# More than 8 bits, and more than one page.

DEEP = np.random.default_rng(0).integers(1 << 16, size=(8, 6, 4), dtype=np.uint16)
GREY, RGB = DEEP[..., :1], DEEP[..., :3]
ON_WHITE = 65535 + (DEEP - 65535.0) * (DEEP[..., 3:] / 65535)


def copies(folder, ending, content):
    for number in range(10):
        (folder / "ab"[number % 2]).mkdir(exist_ok=True, parents=True)
        (folder / "ab"[number % 2] / f"{number}{ending}").write_bytes(content)
    return folder


TIFF_NUMBERS = (RGB, 1), (GREY, 1), (GREY.astype("i2"), 1), (-GREY.astype("i4"), 1), (GREY.astype("f4"), 257)
WHOLE = {
    "grey.png": (png_bytes(GREY), GREY),
    "rgb.png": (png_bytes(RGB), RGB),
    "rgba.png": (png_bytes(DEEP), ON_WHITE[..., :3]),
    "grey and alpha.png": (png_bytes(DEEP[..., [0, 3]]), ON_WHITE[..., [0, 0, 0]]),
    "10 bits.ppm": (b"P6 6 8 1023\n" + (RGB >> 6).astype(">u2").tobytes(), (RGB >> 6) * (65535 / 1023)),
    "unsigned.tif": (tiff_bytes(GREY.astype("u4") << 16), GREY * 65536.0),
    "signed bytes.tif": (tiff_bytes(GREY.astype("i1")), GREY.astype("i1") * 257.0),
} | {
    f"{numbers.dtype} {numbers.shape[2]} {order} {layout}.tif": (tiff_bytes(numbers, order, *flags), numbers * times)
    for numbers, times in TIFF_NUMBERS
    for order in "<>"
    for layout, flags in (("plain", ()), ("packed", (True,)), ("in planes", (False, True)))
}


@pytest.mark.parametrize("name", WHOLE)
def test_all_bits_are_read(tmp_path, name):
    content, expected = WHOLE[name]
    data = load(copies(tmp_path, name, content))
    np.testing.assert_allclose(data.train_inputs[:1][0] * 257.0, expected, rtol=1e-6, atol=0.02)
    assert len(data.report.notes) == (name == "unsigned.tif")


def test_earlier_releases_keep_the_high_byte_and_say_so(tmp_path):
    old = as_released(load(copies(tmp_path, ".png", png_bytes(RGB))), 2)
    np.testing.assert_array_equal(old.train_inputs[:1][0], RGB >> 8)
    assert old.report.notes[0].startswith("10 images whose numbers are cut to 8 bits")


@pytest.mark.parametrize("ending", [".tif", ".gif", ".png", ".webp", ".avif"])
def test_further_pages_are_named(tmp_path, ending):
    first, second = Image.fromarray(PIXELS), Image.fromarray(~PIXELS)
    first.save(tmp_path / f"one{ending}")
    first.save(tmp_path / f"two{ending}", save_all=True, append_images=[second])
    one, two = (
        load(copies(tmp_path / name, ending, (tmp_path / f"{name}{ending}").read_bytes())) for name in ("one", "two")
    )
    assert one.report.notes == () and two.report.notes[0].startswith("10 images with several pages or frames")


def test_what_cannot_be_read_of_a_tiff_is_named(tmp_path):
    for name, content in (("only 8", tiff_bytes(RGB, packed=True, planes=True)), ("more channels", tiff_bytes(DEEP))):
        assert name in load(copies(tmp_path / name, ".tif", content)).report.notes[0]
    floats = copies(tmp_path / "floats", ".tif", tiff_bytes(RGB.astype("f4")))
    assert "0.tif: a TIFF that Pillow cannot read" in refused(load, floats)


@pytest.mark.parametrize(
    ("pixels", "expected"),
    [
        (np.float32(0.2), 51),
        (np.float32(51), 51),
        (np.int32(51), 51),
        (np.uint16(51 * 257), 51),
        (np.uint16(1023), "the model sees them almost black"),
        (np.float32(300), "from 300 to 300, expected 0 to 255 or 0 to 1"),
        (np.int16(-5), "from -5 to -5, expected 0 to 65535"),
    ],
)
def test_a_published_model_gets_pixels_of_0_to_255(tmp_path, pixels, expected):
    (tmp_path / "preprocessor_config.json").write_text(json.dumps({"size": 4}))
    folder = copies(tmp_path / "photos", ".tif", tiff_bytes(np.full((8, 6, 1), pixels)))
    options = {"preprocessing": preprocessing_of(tmp_path, "images")}
    if expected == 51:
        np.testing.assert_allclose(load(folder, **options).train_inputs[:], 51, rtol=1e-5)
    else:
        assert expected in refused(load, folder, **options)


def test_a_small_file_of_many_pixels_is_refused_before_it_is_decoded(tmp_path):
    content = bytearray(tiff_bytes(GREY))
    for side in (b"\0\1\3\0\1\0\0\0", b"\1\1\3\0\1\0\0\0"):
        at = content.index(side) + len(side)
        content[at : at + 2] = (9000).to_bytes(2, "little")
    assert "0.tif: would take more than 256 MiB of memory" in refused(load, copies(tmp_path, ".tif", content))
