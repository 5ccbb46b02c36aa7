"""What a server holds at one moment, and whether that levels off over a run."""

import contextlib
import os
import statistics
from collections import Counter
from pathlib import Path

# By how much the median of the last fifth of a run may exceed that of the middle fifth.
GROWTH_MAX = {
    # Flushes of the memtables and the allocator make it swing.
    "memory_kib": 2048,
    # Each flush adds a file to each table, until a compaction merges up to twelve of them.
    "table_files": 10,
    "value_segments": 4,
    "sockets": 4,
    "other_descriptors": 2,
    # Blocking work starts threads, which end when they have been idle.
    "threads": 8,
    "metric_series": 50,
}


def descriptor_kind(target: str) -> str:
    """The target of a deleted file ends with " (deleted)", so it counts among the others."""
    if target.startswith("socket:"):
        return "sockets"
    return {".sst": "table_files", ".values": "value_segments"}.get(Path(target).suffix, "other_descriptors")


def sample(pid: int, metrics: str) -> Counter[str]:
    """The values of `GROWTH_MAX`, and the sum of each metric, which helps to explain them."""
    process, values = Path(f"/proc/{pid}"), Counter[str]()
    for line in (process / "status").read_text().splitlines():
        match line.split():
            case ["RssAnon:" | "VmSwap:", kib, _]:
                values["memory_kib"] += int(kib)
            case ["Threads:", count]:
                values["threads"] = int(count)
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            values[descriptor_kind(os.readlink(descriptor))] += 1
    for line in metrics.splitlines():
        if line and not line.startswith("#"):
            values["metric_series"] += 1
            series, value = line.rsplit(" ", 1)
            if not (name := series.partition("{")[0]).endswith("_bucket"):
                values[name] += float(value)
    return values


def medians_of_fifths(values: list[int]) -> list[int]:
    count = len(values)
    return [statistics.median_low(values[count * n // 5 : count * (n + 1) // 5]) for n in range(5)]


def growing(server: str, samples: list[Counter[str]]) -> list[str]:
    """Prints the course of each value, and returns those that still grow after the warm-up."""
    found = []
    for name, growth_max in GROWTH_MAX.items():
        medians = medians_of_fifths([sample[name] for sample in samples])
        line = f"{name} of {server}, median of each fifth: {medians}"
        print(line)
        if medians[4] > medians[2] + growth_max:
            found.append(line)
    return found
