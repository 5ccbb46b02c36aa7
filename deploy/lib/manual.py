"""Copies the manual and the changelog into a package: `manual.py DIR`, where DIR is its `share/doc/levee`.

Each link is pointed at the place that its file has in the package. If the package omits the file, the link becomes
its text, followed by the file's path in the source.
"""

import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MANUAL = ROOT / "deploy/docs"
CHANGELOG = ROOT / "deploy/CHANGELOG.md"
# Where the package has these files and directories, relative to DIR. deploy/package installs the last two.
PLACES = {
    MANUAL: ".",
    CHANGELOG: "CHANGELOG.md",
    ROOT / "deploy/config": "examples",
    ROOT / "deploy/monitoring": "../../levee/monitoring",
}
LINK = re.compile(r"\[([^\[\]]*)\]\(([^():#]+)(#[^()]*)?\)")


def packaged(file: Path, destination: Path) -> Path | None:
    """The place of a file of the source in the package, if it has one."""
    for source, place in PLACES.items():
        if file.is_relative_to(source):
            return destination / place / file.relative_to(source)
    return None


def copy_page(page: Path, copy: Path, destination: Path) -> None:
    def redirect(link: re.Match[str]) -> str:
        text, target, anchor = link.groups("")
        file = (page.parent / target).resolve(strict=True)
        if place := packaged(file, destination):
            return f"[{text}]({os.path.relpath(place, copy.parent)}{anchor})"
        return f"{text} (`{file.relative_to(ROOT)}{anchor}` in the source)"

    copy.write_text(LINK.sub(redirect, page.read_text(encoding="utf-8")), encoding="utf-8")


def main() -> None:
    destination = Path(sys.argv[1]).resolve()
    for file in [*MANUAL.rglob("*.md"), *MANUAL.rglob("*.png"), CHANGELOG]:
        copy = packaged(file, destination)
        assert copy
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            copy_page(file, copy, destination)
        else:
            shutil.copyfile(file, copy)


if __name__ == "__main__":
    main()
