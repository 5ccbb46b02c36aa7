"""Whether `levee status` agrees with what the clients have met."""

from dataclasses import dataclass
from itertools import pairwise

from shop.judge import longest_gap

# The status must name a cause within this many seconds.
NOTICE_SECONDS = 15
PROBE_SECONDS = 0.25
# A stream serves while no two answers to its probes are further apart. A slow machine only makes that rarer.
SERVING_GAP_SECONDS = 0.45
# The kinds that a shop has only after a mistake.
OF_CLIENTS = {"publishes_refused", "unread_messages_removed", "consumer_dead_lettering"}


@dataclass
class Status:
    """One run of `levee status`."""

    start: float
    end: float
    # None if no server responded.
    problems: list | None

    def causes(self, kind):
        return [problem["cause"] for problem in self.problems or [] if problem["kind"] == kind]

    def names_a_cause(self):
        # The disk of the test's machine may be nearly full.
        return self.problems is None or any(problem["kind"] != "disk_filling" for problem in self.problems)


def false_alarms(statuses, answers, expected):
    """`answers` has the times at which each stream answered a probe, and `expected` the kinds that were caused."""

    def is_false(status, problem):
        if problem["kind"] == "stream_unavailable" and problem["stream"] in answers:
            gap, _ = longest_gap(answers[problem["stream"]], status.start - 1, status.end + 1)
            return gap < SERVING_GAP_SECONDS
        return problem["kind"] in OF_CLIENTS - expected

    found = (problem for status in statuses for problem in status.problems or [] if is_false(status, problem))
    return sorted({f"{problem['stream']}: {problem['cause']}" for problem in found})


def has_unexplained_pause(statuses, times):
    """Whether a writer stored nothing between two of these times, and the status named no cause in time."""
    for start, end in pairwise(times):
        for status in (status for status in statuses if start < status.end < end):
            if status.names_a_cause():
                break
            if status.start > start + NOTICE_SECONDS:
                return True
    return False
