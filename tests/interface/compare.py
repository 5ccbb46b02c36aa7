"""compare.py RELEASED CURRENT ACCEPTED: compares a summary with a directory of rustdoc's JSON. README.md explains the findings.

Definitions may move and change their names. So those behind the same public path are paired first, and then those at the
same place of a signature. Two signatures are equal if they name paired types.
"""

import gc
import sys
from collections import deque
from pathlib import Path

from released import Released
from signature import REFERENCE, short_name
from surface import Declaration, Surface

# Any other finding breaks a program for certain.
ACCEPTABLE = ("added ", "open ", "changed ")


def brief(signature: str) -> str:
    return REFERENCE.sub(lambda found: short_name(found[1]), signature)


def shortest_first(paths: dict[str, str]) -> list[str]:
    return sorted(paths, key=lambda path: (path.count("::"), path))


class Comparison:
    def __init__(self, old: Released, new: Surface) -> None:
        self.old, self.new = old, new
        self.findings: set[str] = set()
        # The current key of each released one.
        self.pairs: dict[str, str] = {}
        self.queue: deque[tuple[str, str, str]] = deque()

        self.compare_paths()
        while self.queue:
            path, before, after = self.queue.popleft()
            self.compare(path, old.declarations[before], new.declaration(after))
        self.compare_implementations()
        self.find_new_paths()

    def compare_paths(self) -> None:
        for path in shortest_first(self.old.paths):
            before, after = self.old.paths[path], self.new.paths.get(path)
            if after is None:
                self.findings.add(f"removed {path}")
            elif not self.pair(path, before, after):
                if before.startswith(("struct ", "enum ", "trait ")):
                    self.findings.add(f"changed {path}: no longer the same type as at its other paths")
                self.queue.append((path, before, after))

    def pair(self, path: str, before: str, after: str) -> bool:
        """Returns whether `after` stands for `before`. The first call for a released definition decides that."""
        if before not in self.pairs:
            self.pairs[before] = after
            self.queue.append((path, before, after))
        return self.pairs[before] == after

    def is_same_type(self, before: str, after: str) -> bool:
        if not (self.old.is_ours(before) and self.new.is_ours(after)):
            return before == after
        # A type without a promised path can only have moved if it is gone from its place.
        if before not in self.pairs and before != after and before in self.new.definitions:
            return False
        return self.old.declarations[before].is_hidden or self.pair(before.split()[1], before, after)

    def compare(self, path: str, old: Declaration, new: Declaration) -> None:
        before, after = REFERENCE.split(old.signature), REFERENCE.split(new.signature)
        if before[::2] != after[::2] or not all(map(self.is_same_type, before[1::2], after[1::2])):
            texts = brief(old.signature), brief(new.signature)
            was, now = texts if texts[0] != texts[1] else (old.signature, new.signature)
            self.findings.add(f"changed {path}: {was} => {now}")
        self.findings |= {f"restricted {path}: no longer {lost}" for lost in old.properties - new.properties}
        if new.must_be_listed and not old.must_be_listed:
            self.findings.add(f"restricted {path}: no longer has a default")

        promised = {name: member for name, member in old.members.items() if not member.is_hidden}
        for name, member in promised.items():
            if name in new.members and not new.members[name].is_hidden:
                self.compare(path + name, member, new.members[name])
            else:
                self.findings.add(f"removed {path}{name}")
        for name, member in new.members.items():
            was_listed = name in promised or (name in old.members and old.members[name].must_be_listed)
            if "open" in old.properties and member.must_be_listed and not was_listed:
                self.findings.add(f"grown {path}{name}")
            elif name not in promised and not member.is_hidden:
                self.findings.add(f"added {path}{name}")

    def compare_implementations(self) -> None:
        current = set(self.new.implementations())
        for text in self.old.implementations:
            is_promised = all(key in self.pairs for key in REFERENCE.findall(text) if self.old.is_ours(key))
            expected = REFERENCE.sub(lambda found: f"`{self.pairs.get(found[1], found[1])}`", text)
            if is_promised and expected not in current:
                self.findings.add(f"removed {brief(text)}")

    def find_new_paths(self) -> None:
        known = set(self.pairs.values())
        for path in shortest_first(self.new.paths):
            if path in self.old.paths:
                continue
            self.findings.add(f"added {path}")
            key = self.new.paths[path]
            is_new_type = key not in known and key.startswith(("struct ", "enum "))
            if is_new_type and "open" in self.new.declaration(key).properties:
                self.findings.add(f"open {path}")
            known.add(key)


def problems(findings: set[str], accepted: str) -> list[str]:
    lines = {line for line in accepted.splitlines() if line and not line.startswith("#")}
    unaccepted = findings - {line for line in lines if line.startswith(ACCEPTABLE)}
    return sorted(unaccepted) + sorted(f"accepted, but not found: {line}" for line in lines - findings)


def main(released: Path, current: Path, accepted: Path) -> None:
    # The collector would scan hundreds of megabytes of parsed JSON again and again.
    gc.disable()
    comparison = Comparison(Released(released.read_text()), Surface(current))
    print(f"compared {len(comparison.old.paths)} released paths and {len(comparison.pairs)} definitions")
    if found := problems(comparison.findings, accepted.read_text()):
        print(*found, sep="\n", flush=True)
        sys.exit("the Rust interface differs from the release's; tests/interface/README.md says what to do")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
