"""Build the manual as a site: python docs/site/build.py [FOLDER]. Every warning of Sphinx fails the build.

The pages are plain Markdown, so Sphinx reads a copy of them with these additions:

    navigation   the groups and links of docs/README.md; a page that is missing there is an error
    reference    a page for each module of docs/reference/python-interface.md, from its docstrings
    generated    all commands, and the fields of metrics.jsonl, at the end of their pages
    lessons      the notebooks of the course, with their output and their films
    gallery      a film of every algorithm, to which docs/guides/teaching.md and docs/reference/algorithms.md link
    files        a page for each source file and folder that a page links to
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from gallery_pages import gallery_page, link_films
from generated_pages import generated_pages
from lesson_pages import lesson_page
from public_names import ROOT, file_of
from reference_pages import reference_pages

LINK = re.compile(r"(?s:```.*?```)|`[^`]*`|(?<=\]\()(?P<path>[^)#:\s]+)(?=[)#])")
"""The path in a relative link. Code is matched too, so that what looks like a link in it is skipped."""

PICTURES = (".png", ".svg")
LANGUAGES = {".py": "python", ".c": "c", ".h": "c", ".cu": "cuda", ".cfg": "ini", ".sbatch": "bash", ".toml": "toml"}
FIRST_PAGES = ("docs/README.md",)
LAST_PAGES = ("CHANGELOG.md",)


def page_of(path: Path) -> Path:
    """Return the name of the page that shows a file or folder, both relative to the repository."""
    if path == Path("README.md"):
        return Path("index.md")
    return path if path.suffix == ".md" else path.with_name(f"{path.name}.md")


def toctree(pages: list[str], caption: str = "") -> str:
    """Return a part of the navigation, with these pages."""
    options = f":caption: {caption}\n" if caption else ""
    return f"\n\n```{{toctree}}\n:hidden:\n{options}\n" + "".join(f"/{page}\n" for page in pages) + "```\n"


def navigation(root: Path) -> str:
    """Return the navigation: a group for each bold line of docs/README.md, with the pages that it links to."""
    index = (root / "docs/README.md").read_text("utf-8").partition("\n## ")[0]
    parts = ["", *re.split(r"^\*\*(.+?):?\*\*", index, flags=re.MULTILINE)]
    text = toctree([page for page in FIRST_PAGES if (root / page).exists()])
    seen = {"README.md", *FIRST_PAGES, *LAST_PAGES}
    for caption, group in zip(parts[::2], parts[1::2], strict=True):
        linked = [os.path.normpath(f"docs/{link}") for link in re.findall(r"\]\(([^)#:]+\.md)", group)]
        pages = [page for page in dict.fromkeys(linked) if page not in seen]
        seen.update(pages)
        text += toctree(pages, caption)
    return text + toctree([page for page in LAST_PAGES if (root / page).exists()], "Releases")


def show(root: Path, path: Path) -> str:
    """Return the Markdown of a page, a notebook, a folder or a source file."""
    if (root / path).is_dir():
        names = sorted(one.name for one in (root / path).iterdir() if not one.name.startswith((".", "__")))
        return f"# `{path}`\n\n" + "".join(f"- [`{name}`]({path.name}/{name})\n" for name in names)
    text = (root / path).read_text("utf-8")
    if path.suffix == ".md":
        return link_films(text) if path == Path("docs/reference/algorithms.md") else text
    download = f"{{download}}`Download {path.name} <{path.name}>`"
    if path.suffix == ".ipynb":
        return f"{lesson_page(root / path)}\n{download}"
    return f"# `{path}`\n\n{download}\n\n``````{LANGUAGES.get(path.suffix, 'text')}\n{text}\n``````\n"


def copy_pages(root: Path, copy: Path, reference: Mapping[str, str], generated: Mapping[str, str]) -> None:
    """Write into `copy` the manual in `root`, all that it links to, and the `reference` pages of the modules.

    `generated` has text for the end of some pages, by their paths.
    """
    manual = sorted(path.relative_to(root) for path in (*root.glob("*.md"), *root.glob("docs/**/*.md")))
    lessons = [path.relative_to(root) for path in root.glob("docs/course/*/lesson.ipynb")]
    lessons.sort(key=lambda path: int(path.parent.name.partition("_")[0]))
    with ThreadPoolExecutor(2) as pool:
        texts = dict(zip(lessons, pool.map(lambda path: show(root, path), lessons), strict=True))
    modules = {file_of(module).relative_to(ROOT): Path(f"reference/{module}.md") for module in reference}
    endings = {
        Path("README.md"): navigation(root),
        Path("docs/course/README.md"): toctree([str(page_of(lesson)) for lesson in lessons]),
        Path("docs/reference/python-interface.md"): toctree([str(page) for page in modules.values()]),
        **{Path(page): f"\n{text}\n" for page, text in generated.items()},
    }
    paths = manual + lessons

    def relink(link: re.Match[str]) -> str:
        """Point a link of the page `path` to the page of its target. Sphinx reports the links that are broken."""
        target = Path(os.path.normpath(path.parent / (link["path"] or "")))
        if not link["path"] or target.parts[:1] == ("..",) or not (root / target).exists():
            return link[0]
        if path == Path("docs/reference/python-interface.md") and target in modules:
            return os.path.relpath(modules[target], path.parent)
        if target not in paths:
            paths.append(target)
        return link[0] if target.suffix in PICTURES else os.path.relpath(page_of(target), path.parent)

    for path in paths:  # which grows
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        if (root / path).is_file() and path.suffix != ".md":
            shutil.copyfile(root / path, copy / path)
        if path.suffix not in PICTURES:
            head = "" if path in manual + lessons else "---\norphan: true\nnosearch: true\n---\n"
            text = texts.get(path) or show(root, path)
            if path.suffix in (".md", ".ipynb") or (root / path).is_dir():
                text = LINK.sub(relink, text)
            (copy / page_of(path)).write_text(head + text + endings.get(path, ""), "utf-8")
    (copy / "reference").mkdir()
    for module, text in reference.items():
        (copy / f"reference/{module}.md").write_text(text, "utf-8")


def build(root: Path, site: Path, reference: Mapping[str, str], generated: Mapping[str, str]) -> int:
    """Build the site of the manual in `root` into the folder `site`. Return the exit code of Sphinx."""
    from sphinx.cmd.build import main as sphinx

    with TemporaryDirectory() as folder:
        copy = Path(folder, "pages")
        copy_pages(root, copy, reference, generated)
        options = ["--quiet", "--fail-on-warning", "--jobs", "auto", "--conf-dir", str(Path(__file__).parent)]
        return sphinx([*options, "--doctree-dir", f"{folder}/doctrees", str(copy), str(site)])


def main(site: Path) -> int:
    """Build the whole site, and return the exit code. The galleries are written meanwhile, by another process."""
    with subprocess.Popen([sys.executable, Path(__file__).with_name("gallery_pages.py"), site]) as galleries:
        code = build(ROOT, site, reference_pages(), generated_pages() | {"docs/guides/teaching.md": gallery_page()})
    return code or galleries.returncode


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "build/site"))
