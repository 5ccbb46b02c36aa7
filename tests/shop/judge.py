"""What a part has missed or repeated, and how long it has paused, from what the shop has printed."""

from dataclasses import dataclass
from itertools import pairwise


@dataclass
class Outcome:
    ended: bool
    # It has finished nothing since the procedure ended.
    stalled: bool
    missed: list
    repeated: list
    # The items of an ordered part that are not at their place in its source.
    misplaced: list
    # The items that it has missed or repeated because a lost site had not replicated them.
    lost: list
    redone: list
    # How often a lock has gone to another instance.
    handovers: int
    # The longest time without a finished item, and the longest that an item took from its source, in seconds.
    pause: float
    delay: float
    # When that pause ended.
    resumed: float

    def counts(self):
        """What went wrong, as a text that continues a list."""
        states = [name for name in ("ended", "stalled") if getattr(self, name)]
        counts = {
            name: len(getattr(self, name)) for name in ("missed", "repeated", "misplaced", "lost", "redone")
        }
        counts["handed over"] = self.handovers
        notes = states + [f"{name} {count}" for name, count in counts.items() if count]
        return "".join(f", {note}" for note in notes)


def longest_gap(times, start, end):
    """Its length, and its end."""
    return max((b - a, b) for a, b in pairwise([start, *(time for time in times if start < time < end), end]))


def owed(part, source):
    """The lines of the source whose items the part must finish."""
    if source is None:
        return []
    if part.first is None:
        return [line for line in source.lines if line.item >= part.lines[0].item]
    return source.lines[part.first :]


def unreplicated(source):
    return [line.item for index, line in enumerate(source.lines) if index in source.unreplicated]


def judge(part, source, start, due, end):
    """Judges the time from `start` to `end`, by which the part must have finished what its source had at `due`."""
    finished, repeated = {}, []
    for line in part.lines:
        if line.item in finished and line.time >= start:
            repeated.append(line.item)
        finished.setdefault(line.item, line.time)
    excused = unreplicated(source) if source else []
    expected = [line for line in owed(part, source) if line.item not in excused]
    places = zip((item for item in finished if item not in excused), expected) if part.ordered else []
    turns = pairwise(part.lines) if part.locked else []
    waits = [(line.time, finished.get(line.item, end)) for line in expected]
    pause, resumed = longest_gap(finished.values(), start, end)
    return Outcome(
        ended=part.has_ended(),
        stalled=part.lines[-1].time <= due,
        missed=[line.item for line in expected if line.time <= due and line.item not in finished],
        repeated=[item for item in repeated if item not in excused],
        misplaced=[item for item, line in places if item != line.item],
        lost=[item for item in excused if item not in finished],
        redone=[item for item in repeated if item in excused],
        handovers=sum(a.instance != b.instance and b.time >= start for a, b in turns),
        pause=pause,
        resumed=resumed,
        delay=max([0, *(done - max(sent, start) for sent, done in waits)]),
    )


def violations(part, outcome, planned):
    """Only counts are judged, because times depend on the machine."""
    forbidden = ["ended", "stalled", "missed", "misplaced"]
    if planned or part.ordered or part.locked:
        forbidden.append("repeated")
    if planned:
        forbidden.append("handovers")
    return {name: found for name in forbidden if (found := getattr(outcome, name))}
