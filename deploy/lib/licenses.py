"""Prints the licenses of all that is compiled into the levee binary. Run it from the repository's root."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

CONSOLE = Path("broker/protocols/console/dist/LICENSES.txt")
LICENSE_FILE = re.compile(r"(^|/)\.?(licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
# Bundled C libraries come with these directories, of which nothing is compiled.
NOT_COMPILED = {".github", "contrib", "debian", "examples", "packaging", "programs", "tests"}

MIT = """\
Permission is hereby granted, free of charge, to any person obtaining a copy of this software and associated
documentation files (the "Software"), to deal in the Software without restriction, including without
limitation the rights to use, copy, modify, merge, publish, distribute, sublicense, and/or sell copies of the
Software, and to permit persons to whom the Software is furnished to do so, subject to the following
conditions:

The above copyright notice and this permission notice shall be included in all copies or substantial portions
of the Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR IMPLIED, INCLUDING BUT NOT LIMITED
TO THE WARRANTIES OF MERCHANTABILITY, FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL
THE AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER LIABILITY, WHETHER IN AN ACTION OF
CONTRACT, TORT OR OTHERWISE, ARISING FROM, OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER
DEALINGS IN THE SOFTWARE."""


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip("\n")


def cargo(arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments.split()], encoding="utf-8")


def linked_crates() -> list[dict[str, Any]]:
    """The metadata has the features of the whole workspace, so `cargo tree` selects the binary's crates."""
    tree = cargo("tree --locked --package levee-cli --edges normal,no-proc-macro --prefix none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    (host,) = re.findall(r"^host: (\S+)", cargo("--version --verbose"), re.MULTILINE)
    crates = json.loads(cargo(f"metadata --locked --format-version 1 --filter-platform {host}"))["packages"]
    return [crate for crate in crates if crate["source"] and (crate["name"], crate["version"]) in linked]


def standard_text(crate: dict[str, Any]) -> str:
    choices = re.split(r" OR |/", crate["license"] or "")
    if "Apache-2.0" in choices:
        return read(Path("LICENSE"))
    if "MIT" in choices:
        return MIT
    sys.exit(f"{crate['name']} has no license file: add the text of {crate['license']} to {__file__}")


def license_texts(crate: dict[str, Any]) -> dict[str, str]:
    """The texts of a crate and of the code that it bundles, by where they come from."""
    root = Path(crate["manifest_path"]).parent
    names = sorted(path.relative_to(root) for path in root.rglob("*") if path.is_file())
    texts = {
        str(name): read(root / name)
        for name in names
        if LICENSE_FILE.search(str(name)) and NOT_COMPILED.isdisjoint(name.parts)
    }
    # Some crates are published without their own license file.
    if not any(LICENSE_FILE.match(name) for name in texts):
        texts[f"copyright {', '.join(crate['authors']) or 'its authors'}"] = standard_text(crate)
    return texts


def main() -> None:
    users: dict[str, list[str]] = defaultdict(list)
    users[read(Path("LICENSE"))] += ["Levee (Apache-2.0)", "Rust's standard library (MIT OR Apache-2.0)"]
    users[read(CONSOLE)].append("The libraries of the web console")
    for crate in linked_crates():
        for origin, text in license_texts(crate).items():
            users[text].append(f"{crate['name']} {crate['version']} ({crate['license']}): {origin}")
    for text, names in users.items():
        sys.stdout.buffer.write("\n".join(["", "=" * 80, *names, "=" * 80, "", text, ""]).encode())


if __name__ == "__main__":
    main()
