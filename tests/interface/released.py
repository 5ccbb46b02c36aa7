"""released.py DIRECTORY: summarizes the promised part of rustdoc's JSON as text. README.md explains the lines."""

import gc
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from signature import REFERENCE, short_name
from surface import Declaration, Surface

PLAIN_IMPLEMENTATION = re.compile(r"impl (.+) for `([^`]+)`")
DEFINITION = re.compile(r"(pub |extern |)(\w+ [\w:]+?)(?:: (.+?))?(?:  # (.+))?")
MEMBER = re.compile(r"( +)([*-]) (\S+?)(?:: (.+?))?(?:  # (.+))?")


class Released:
    """The interface that a summary describes."""

    def __init__(self, summary: str) -> None:
        self.paths: dict[str, str] = {}
        self.declarations: dict[str, Declaration] = {}
        self.implementations: list[str] = []
        self.external: set[str] = set()

        lines = [line for line in summary.splitlines() if line and not line.startswith("#")]
        keys = by_short_name([found[2] for found in map(DEFINITION.fullmatch, lines) if found])
        key = ""
        parents: list[Declaration] = []
        for line in lines:
            line = REFERENCE.sub(lambda name: f"`{keys.get(name[1], name[1])}`", line)
            if line.startswith("impl"):
                self.implementations.append(line)
            elif line.startswith("  impl "):
                traits = line.removeprefix("  impl ").split(" | ")
                self.implementations += [f"impl {trait} for `{key}`" for trait in traits]
            elif line.startswith("  at "):
                self.paths[line.removeprefix("  at ")] = key
            elif found := MEMBER.fullmatch(line):
                member = parse(found[4] or "", found[5])
                member.must_be_listed = found[2] == "*"
                del parents[len(found[1]) // 2 :]
                parents[-1].members[found[3]] = member
                parents.append(member)
            elif found := DEFINITION.fullmatch(line):
                key = found[2]
                if found[1] == "pub ":
                    self.paths[own_path(key)] = key
                elif found[1] == "extern ":
                    self.external.add(key)
                parents = [parse(found[3] or implied_signature(key, self.is_ours(key)), found[4])]
                self.declarations[key] = parents[0]
            else:
                raise ValueError(f"the summary has an unknown line: {line}")
        if not self.paths:
            raise ValueError("the summary has no path")

    def is_ours(self, key: str) -> bool:
        return key not in self.external


def by_short_name(keys: list[str]) -> dict[str, str]:
    counts = Counter(map(short_name, keys))
    return {name: key for key in keys if counts[name := short_name(key)] == 1 or key == f"item std::{name}"}


def parse(signature: str, remarks: str | None) -> Declaration:
    properties = set(remarks.split(", ") if remarks else [])
    return Declaration(signature, properties - {"hidden"}, is_hidden="hidden" in properties)


def own_path(key: str) -> str:
    return key.split()[1] + "()" * key.startswith("function ")


def implied_signature(key: str, is_ours: bool) -> str:
    return key.split()[0] if is_ours else key


def describe(head: str, declaration: Declaration, implied: str = "", depth: int = 1) -> Iterator[str]:
    if declaration.is_hidden:
        yield f"{head}  # hidden"
        return
    signature = f": {declaration.signature}" if declaration.signature != implied else ""
    remarks = f"  # {', '.join(sorted(declaration.properties))}" if declaration.properties else ""
    yield head + signature + remarks
    for name, member in sorted(declaration.members.items()):
        if member.must_be_listed or not member.is_hidden:
            bullet = "*" if member.must_be_listed else "-"
            yield from describe(f"{'  ' * depth}{bullet} {name}", member, depth=depth + 1)


def summarize(surface: Surface) -> str:
    blocks: dict[str, list[str]] = {}

    def reach(keys: list[str]) -> None:
        while keys:
            if (key := keys.pop()) not in blocks:
                is_ours = surface.is_ours(key)
                prefix = "pub " * (surface.paths.get(own_path(key)) == key) if is_ours else "extern "
                implied = implied_signature(key, is_ours)
                blocks[key] = list(describe(prefix + key, surface.declaration(key), implied))
                keys += REFERENCE.findall("\n".join(blocks[key]))

    reach(list(surface.paths.values()))
    for path, key in sorted(surface.paths.items()):
        if path != own_path(key):
            blocks[key].append(f"  at {path}")

    promised = {key for key in blocks if not surface.declaration(key).is_hidden}
    traits, others = defaultdict(list), []
    for text in sorted(set(surface.implementations())):
        if all(key in promised for key in REFERENCE.findall(text) if surface.is_ours(key)):
            reach(REFERENCE.findall(text))
            if found := PLAIN_IMPLEMENTATION.fullmatch(text):
                traits[found[2]].append(found[1])
            else:
                others.append(text)
    for key, names in traits.items():
        blocks[key].append(f"  impl {' | '.join(names)}")

    lines = [line for key in sorted(blocks, key=lambda key: (own_path(key), key)) for line in blocks[key]]
    short = {key: name for name, key in by_short_name(list(blocks)).items()}
    return REFERENCE.sub(lambda key: f"`{short.get(key[1], key[1])}`", "\n".join(lines + others))


if __name__ == "__main__":
    # The collector would scan hundreds of megabytes of parsed JSON again and again.
    gc.disable()
    print(summarize(Surface(Path(sys.argv[1]))))
