"""The shop's judge notices each fault that is planted in a part's output."""

from types import SimpleNamespace

import pytest
from shop.agreement import Status, false_alarms, has_unexplained_pause
from shop.judge import judge, violations
from shop.parts import Line, Part

# At the time 3, all but the last are due.
SOURCE = Part("source", [], lines=[Line(item, time) for time, item in enumerate("abcd", 1)])


@pytest.mark.parametrize(
    ("items", "traits", "planned", "expected"),
    [
        ("acb", {}, True, {}),
        ("acd", {}, False, {"missed": ["b"]}),
        ("abbc", {}, True, {"repeated": ["b"]}),
        ("abbc", {}, False, {}),
        ("abbc", {"ordered": True}, False, {"repeated": ["b"]}),
        ("acb", {"ordered": True}, False, {"misplaced": ["c", "b"]}),
        ("bcd", {"ordered": True, "first": 2}, False, {"misplaced": ["b", "c"]}),
        ("bd", {"first": None}, False, {"missed": ["c"]}),
        ("abc", {"processes": [SimpleNamespace(returncode=0)]}, False, {"ended": True}),
    ],
)
def test_a_reader_is_held_to_its_source(items, traits, planned, expected):
    part = Part("reader", [], lines=[Line(item, 5) for item in items], **traits)

    assert violations(part, judge(part, SOURCE, start=0, due=3, end=6), planned) == expected


def test_a_lost_site_excuses_only_what_it_had_not_replicated():
    source = Part("source", [], lines=SOURCE.lines, unreplicated=range(1, 3))
    part = Part("reader", [], ordered=True, lines=[Line(item, 5) for item in "abba"])

    outcome = judge(part, source, start=0, due=4, end=6)

    assert (outcome.lost, outcome.redone) == (["c"], ["b"])
    assert violations(part, outcome, planned=False) == {"missed": ["d"], "repeated": ["a"]}


def test_a_lock_must_keep_its_holder_and_be_renewed():
    part = Part("lock", [], locked=True, lines=[Line("1", 1, instance=0), Line("2", 2, instance=1)])

    outcome = judge(part, None, start=0, due=3, end=6)

    assert violations(part, outcome, planned=True) == {"handovers": 1, "stalled": True}
    assert (outcome.pause, outcome.resumed) == (4, 6)


def test_an_item_that_others_overtake_shows_as_a_delay():
    part = Part("reader", [], lines=[Line(item, time) for time, item in enumerate("bcda", 2)])

    outcome = judge(part, SOURCE, start=1, due=3, end=6)

    assert (outcome.pause, outcome.delay) == (1, 4)


def test_an_alarm_is_false_if_the_stream_serves_or_no_mistake_was_made():
    def alarms(kind, answers, expected=()):
        status = Status(4, 5, [{"kind": kind, "stream": "S", "cause": "why"}])
        return false_alarms([status], {"S": answers}, set(expected))

    steady = [quarter / 4 for quarter in range(40)]

    assert alarms("stream_unavailable", steady) == ["S: why"]
    assert alarms("stream_unavailable", steady[:16] + steady[20:]) == []
    assert alarms("publishes_refused", steady) == ["S: why"]
    assert alarms("publishes_refused", steady, ["publishes_refused"]) == []


def test_a_long_pause_needs_a_cause_in_time():
    def named_at(time):
        return [Status(at, at + 1, [{"kind": "disk_full"}] if at == time else []) for at in range(40)]

    assert not has_unexplained_pause(named_at(10), [0, 30])
    assert has_unexplained_pause(named_at(20), [0, 30])
    assert not has_unexplained_pause(named_at(None), [0, 15, 30])
