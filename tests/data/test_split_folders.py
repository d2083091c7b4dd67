"""Folders named like parts: at either level, for every kind of file, and where they can be meant in two ways."""

import wave

import pytest
from editions import as_released
from PIL import Image
from refusals import refused

from mpitrain.data import load
from mpitrain.data.editions import rules_of
from mpitrain.data.loading.folders import in_parts


def image(path, number):
    Image.new("L", (4, 4), number).save(path.with_suffix(".png"))


def sound(path, number):
    with wave.open(str(path.with_suffix(".wav")), "wb") as file:
        file.setparams((1, 1, 8000, 0, "NONE", ""))
        file.writeframes(bytes(range(number, number + 9)))


def text(path, number):
    path.with_suffix(".txt").write_text(f"{path.parent} {number} " * 9)


def table(path, number):
    path.with_suffix(".csv").write_text(f"size,label\n{number * number}.5,{'ab'[number % 2]}\n")


def tree(top, folders, write=image):
    """Write six files into each folder."""
    for folder in folders.split():
        (top / folder).mkdir(parents=True, exist_ok=True)
        for number in range(6):
            write(top / folder / str(number), number)
    return top


SPLIT = [
    "train/cat train/dog eval/cat eval/dog",
    "all/Training/cat all/Training/dog all/held-out/cat all/held-out/dog",
    "cat/train dog/train cat/test dog/test",
    "cat dog cat/holdout dog/holdout",
    "cat/train/tabby dog/train/pug cat/val/tabby dog/val/pug cat/test dog/test",
    "train/cat train/dog val/Cat val/DOG",
    "train/cat train/dog val/unknown test/cat test/dog",
    "trainset/cat trainset/dog testset/cat testset/dog",
    "cat/traindata dog/traindata cat/valdata dog/valdata",
    "trainval/cat trainval/dog test/cat test/dog",
]


@pytest.mark.parametrize(
    ("folders", "write"), [*((folders, image) for folders in SPLIT), *((SPLIT[2], write) for write in (sound, text))]
)
def test_classes_come_split_at_either_level(tmp_path, folders, write):
    data = load(tree(tmp_path, folders, write), **({"target": "folder"} if write is text else {}))
    assert (data.schema.classes, data.count, data.test_count) == (("cat", "dog"), 12, 12)
    assert data.test_targets[:].tolist() == [0] * 6 + [1] * 6


@pytest.mark.parametrize(
    ("folders", "classes"),
    [
        ("bullet_train test_tube cat", "bullet_train cat test_tube"),
        ("car plane train/steam train/diesel", "car plane train"),
        ("trainset doll contest", "contest doll trainset"),
        ("cat/tabby cat/manx dog/pug dog/collie", "cat dog"),
        ("cat cat/old cat/new dog dog/old dog/new", "cat dog"),
        ("train/cat/day1 train/cat/day2 train/dog/day1 train/dog/day2", "cat dog"),
        ("lab/test_tube lab/flask road/train road/car", "lab road"),
    ],
)
def test_classes_with_such_words_are_classes(tmp_path, folders, classes):
    data = load(tree(tmp_path, folders))
    assert data.schema.classes == tuple(classes.split()) and data.report.notes == ()
    assert data.count + data.test_count == 6 * len(folders.split())


@pytest.mark.parametrize(
    ("folders", "remedy"),
    [
        ("train/cat train/dog other/cat other/dog", "cat, dog, rename other to val; if they are classes, rename train"),
        ("learn/cat learn/dog test/cat test/dog", "rename learn to train; if they are classes, rename test"),
        ("train test", "if they are parts, move their files into such folders; if they are classes, rename them"),
        ("train/cat train/dog val/cats val/dogs", "to train on: cat, dog; rename them alike, or move val away"),
        ("a/train/cat a/train/dog a/test/cat b/train/cat b/train/dog", "a, b, move their files up into the parts"),
    ],
)
def test_two_readings_are_refused_with_the_remedy_for_each(tmp_path, folders, remedy):
    assert refused(load, tree(tmp_path, folders)).endswith(remedy)


@pytest.mark.parametrize(
    "folders",
    [
        "entrenamiento/cat entrenamiento/dog prueba/cat prueba/dog",
        "学習/images/cat 学習/images/dog 学習/images/fox 評価/Cat 評価/Dog",
        "lernen lernen/cat lernen/dog prüfen/cat prüfen/dog abgabe",
    ],
)
def test_the_same_folders_in_a_few_others_may_be_the_classes(tmp_path, folders):
    assert refused(load, tree(tmp_path, folders)).endswith(
        "have the same folders inside, expected names that tell parts from classes; if they are parts with the classes "
        "cat, dog, rename them to train, val or test; if they are classes, move or link them into a folder named train"
    )
    old = load(tmp_path, edition=2)
    assert set(old.schema.classes) == {folder.split("/")[0] for folder in folders.split()}
    assert "as in earlier releases" in old.report.notes[0]


def test_classes_may_have_a_folder_for_each_source(tmp_path):
    tree(tmp_path / "photos", "cat/web cat/phone dog/web dog/phone")
    (tmp_path / "train").symlink_to("photos")
    schema = load(tmp_path / "train").schema
    assert schema.classes == ("cat", "dog") and load(tmp_path / "photos", schema=schema).test_count == 24
    many = load(tree(tmp_path / "many", " ".join(f"{label}/web {label}/phone" for label in "abcde")))
    assert many.report.notes == (
        "a, b, c and 2 more are taken for the classes, not the folders inside them: phone, web",
    )


@pytest.mark.parametrize(("layout", "classes"), [(0, "eval train"), (2, "cat dog"), (5, "Cat DOG cat dog")])
def test_earlier_releases_read_as_they_did_and_say_so(tmp_path, layout, classes):
    old = as_released(load(tree(tmp_path, SPLIT[layout])), 2)
    assert old.schema.classes == tuple(classes.split()) and (old.test_count == 12) == (layout == 5)
    assert "as in earlier releases" in old.report.notes[0]


@pytest.mark.parametrize("folders", ["train holdout", "trainset testset", "2023/train 2024/eval", "2023 2023/test"])
def test_tables_come_split(tmp_path, folders):
    data = load(tree(tmp_path, folders, table))
    assert (data.count, data.test_count) == (6, 6)


@pytest.mark.parametrize("folders", ["train eval", "news/train news/test wiki/train wiki/test"])
def test_corpora_come_split(tmp_path, folders):
    data = load(tree(tmp_path, folders, text), sequence=8)
    assert 0.8 < data.test_count / data.count < 1.2
    assert as_released(data, 2).test_count < data.count / 3


@pytest.mark.parametrize("write", [table, text])
def test_train_beside_a_folder_of_another_name_is_refused(tmp_path, write):
    assert refused(load, tree(tmp_path, "train other", write)) == (
        "train is beside other, expected a name that says what that is for; to hold it out, rename it to val; to "
        "train on it too, move it into train"
    )


def test_earlier_releases_know_fewer_words():
    names, notes = ["eval/a.csv", "train/a.csv"], []
    assert in_parts(names, notes.append, rules_of(2, by_name=False)) == [names] and len(notes) == 1
