"""Prints how long each part of the shop pauses in each procedure, on Levee and on nats-server. See README.md."""

import argparse
import asyncio
import importlib
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

# The harness belongs to the tests, which are not an installed package.
TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path.append(str(TESTS))
cluster, failovers, procedures, runs = (
    importlib.import_module(f"shop.{name}") for name in ("cluster", "failovers", "procedures", "run")
)

SIDES = {"levee": cluster.LEVEE, "nats-server": cluster.NATS_SERVER}
PROCEDURES = {
    procedure.__name__: procedure
    for procedure in [
        *procedures.PLANNED,
        *procedures.OUTAGES,
        procedures.single_replica_restart,
        *failovers.ALL,
    ]
}
LEVEE_ONLY = [procedures.upgrade, *failovers.ALL]


async def measure(name: str, side: str, directory: Path) -> Any:
    """Each run has new servers with the default timeouts, and a new shop."""
    directory.mkdir(parents=True)
    binary = runs.latest_release() if name == "upgrade" else SIDES[side]
    replicas = 1 if name == "single_replica_restart" else 3
    procedure = PROCEDURES[name]
    two_sites = procedure in failovers.ALL
    async with runs.running_shop(directory, binary, replicas, levee_settings="", two_sites=two_sites) as run:
        if procedure in failovers.FOLLOWS:
            await run.through(failovers.FOLLOWS[procedure])
        return await run.through(procedure)


def cell(outcome: Any) -> str:
    if outcome is None:
        return ""
    delay = f" ({outcome.delay:.1f})" if outcome.delay > outcome.pause + 1 else ""
    return f"{outcome.pause:.1f}{delay}{outcome.counts()}"


def print_tables(reports: dict[tuple[str, str], Any]) -> None:
    def row(*cells: str) -> None:
        print(f"| {' | '.join(cells)} |")

    parts = dict.fromkeys(part for report in reports.values() for part in report.outcomes)
    print(
        "The longest pause in seconds. In parentheses is the longest delay of one item, if that is longer.\n"
    )
    row("procedure", "server", "the stream", *parts)
    row(*["---"] * (3 + len(parts)))
    for (name, side), report in reports.items():
        row(name, side, f"{report.outage:.1f}", *(cell(report.outcomes.get(part)) for part in parts))
    resumed = {name: report.after_command for (name, _), report in reports.items() if report.after_command}
    if resumed:
        print("\nThe seconds from the start of the command until it returned, and until each part resumed.\n")
        row("procedure", "command", *parts)
        row(*["---"] * (2 + len(parts)))
        for name, seconds in resumed.items():
            row(name, *(f"{seconds[column]:.1f}" for column in ["command", *parts]))
    print()
    row("procedure", "`levee status`")
    row("---", "---")
    for (name, _), report in reports.items():
        if report.statuses:
            row(name, "; ".join(f"{at:.0f} s: {said}" for at, said in report.statuses))


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PROCEDURES, default=list(PROCEDURES))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--keep", type=Path, help="a new directory that keeps the stores and logs")
    options = parser.parse_args()

    rows = [(name, side) for name in options.only for side in options.sides]
    rows = [(name, side) for name, side in rows if side == "levee" or PROCEDURES[name] not in LEVEE_ONLY]
    reports = {}
    with tempfile.TemporaryDirectory(dir=".") as scratch:
        root = Path(options.keep or scratch).resolve()
        for name, side in rows:
            print(f"--- {name} on {side}", file=sys.stderr)
            try:
                reports[name, side] = await measure(name, side, root / f"{name}-{side}")
                print(reports[name, side], file=sys.stderr)
            except (AssertionError, ExceptionGroup):
                traceback.print_exc()  # A procedure that fails costs only its own row.
    print_tables(reports)
    return 0 if len(reports) == len(rows) else 1


sys.exit(asyncio.run(main()))
