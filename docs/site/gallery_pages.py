"""Write the galleries of the site, and the links to them: python docs/site/gallery_pages.py SITE"""

import re
import sys
from pathlib import Path

from lesson_pages import framed

import mpitrain
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.interconnect import Network, read
from mpitrain.tools.pages.gallery import gallery

MOST_RANKS = 32
"""Of the overview. The rows up to 256 ranks would take most of the time of a build."""


def torus(side: int) -> Network:
    """Return a square torus, whose ranks use all their links at once."""
    return Network.torus((side, side), alpha=1e-6, beta=1e-10, gamma=2e-11, hop=1e-7, ports="links")


GALLERIES = {"flat": ("8 ranks of a flat network", 8, read("flat")), "torus": ("a torus of 4 x 4", 16, torus(4))}
"""By its folder: the title of a gallery, the ranks of its films, and its network."""


def link(folder: str, page: str, text: str) -> str:
    """Return a link from a page in a folder of docs/ to a page of a gallery."""
    return f'<a href="../../gallery/{folder}/{page}.html">{text}</a>'


def gallery_page() -> str:
    """Return the end of docs/guides/teaching.md: the links to all films, and one film."""
    rows = [["", *(title for title, _, _ in GALLERIES.values())], ["---"] * (1 + len(GALLERIES))]
    rows.append(["overview", *(link(folder, "index", "**which algorithm is the fastest?**") for folder in GALLERIES)])
    for collective, family in CATALOGUE.items():
        pages = {"**all**": collective} | {name: f"{collective}-{name}" for name in family}
        cells = (", ".join(link(folder, page, text) for text, page in pages.items()) for folder in GALLERIES)
        rows.append([collective, *cells])
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    race = mpitrain.play(find("allreduce", "trivance"), find("allreduce", "ring"), ranks=9, network=torus(3))
    return f"### All animations\n\n{table}\n\n### Trivance beside the ring, on a torus of 3 x 3\n\n{framed(race)}"


def link_films(algorithms: str) -> str:
    """Return the text of docs/reference/algorithms.md, with each algorithm's name as a link to its film."""
    head, *sections = algorithms.split("\n## ")
    for section in sections:
        film = link("flat", section.partition("\n")[0] + r"-\2", r"\1")
        head += "\n## " + re.sub(r"(?<=^\| )(`(\w+)[^`]*`)", film, section, flags=re.MULTILINE)
    return head


def write_galleries(site: Path) -> None:
    """Write each gallery into its folder below `site`. Its overview leads back to the manual."""
    back = '<body>\n<p><a href="../../docs/guides/teaching.html">Back to the manual</a></p>'
    for folder, (_, ranks, network) in GALLERIES.items():
        (site / "gallery" / folder).mkdir(parents=True, exist_ok=True)
        for name, text in gallery(ranks, network, most=MOST_RANKS):
            page = text.replace("<body>", back, 1) if name == "index.html" else text
            (site / "gallery" / folder / name).write_text(page, "utf-8")


if __name__ == "__main__":
    write_galleries(Path(sys.argv[1]))
