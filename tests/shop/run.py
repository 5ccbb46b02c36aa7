"""One shop on one cluster or two sites, and the report of each procedure that it goes through."""

import asyncio
import contextlib
import os
import re
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from support.harness import LEVEE, STEADY, TIMEOUT, until

from shop.agreement import NOTICE_SECONDS, PROBE_SECONDS, Status, false_alarms, has_unexplained_pause
from shop.cluster import Cluster
from shop.failovers import SWITCHOVERS
from shop.judge import judge, longest_gap, violations
from shop.parts import Shop
from shop.procedures import PLANNED
from shop.sites import Sites

WRONG_LAST_SEQUENCE = 10071
PROBED = {"ORDERS": "orders.probe", "KV_prices": "$KV.prices.probe", "KV_locks": "$KV.locks.probe"}


def latest_release():
    listing = (Path(__file__).resolve().parents[2] / "deploy/lib/releases").read_text()
    commit = re.search(r"^RELEASES=\((.*)\)$", listing, re.MULTILINE)[1]
    return Path(os.environ["LEVEE_RELEASES"]) / commit / "levee"


@dataclass
class Report:
    # Both by the name of the part. The status can have violations too.
    outcomes: dict
    violations: dict
    # The longest time in which ORDERS answered no publish of the harness, in seconds.
    outage: float
    # Each change in what `levee status` said, with the seconds since the start.
    statuses: list
    # In a failover, the seconds from the start of its command until that returned, and until each part resumed.
    after_command: dict

    def __str__(self):
        lines = [f"ORDERS: pause {self.outage:.1f} s"]
        for name, outcome in self.outcomes.items():
            lines.append(
                f"{name}: pause {outcome.pause:.1f} s, delay {outcome.delay:.1f} s{outcome.counts()}"
            )
        if self.after_command:
            times = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in self.after_command.items())
            lines.append(f"from the start of the command: {times}")
        lines += [f"violations of {name}: {found}" for name, found in self.violations.items()]
        return "\n".join([*lines, *(f"status at {at:.0f} s: {said}" for at, said in self.statuses)])


@contextlib.asynccontextmanager
async def running_shop(
    directory, binary=LEVEE, replicas=3, levee_settings=STEADY, two_sites=False, bridges=False
):
    """The directory gets the logs of the servers and the parts, and each part's items with their times."""
    async with aiohttp.ClientSession() as http, contextlib.AsyncExitStack() as cleanup:
        setup = directory, http, binary, levee_settings
        cluster = Sites(*setup, size=replicas) if two_sites else Cluster(*setup)
        shop = Shop(directory, {**cluster.settings(), "SHOP_REPLICAS": str(replicas)}, bridges)
        try:
            await cluster.start()
            await shop.start()
            run = Run(cluster, shop, cleanup)
            await run.begin()
            yield run
        finally:
            await shop.stop()
            await cluster.stop()


class Run:
    def __init__(self, cluster, shop, cleanup, planned=PLANNED):
        self.cluster, self.shop, self.parts = cluster, shop, shop.parts
        # The procedures that the shop must not notice.
        self.planned = planned
        # For what a procedure sets up until the servers stop.
        self.cleanup = cleanup
        # The runs of `levee status` in the current procedure, and the kinds of problems that it has caused.
        self.seen, self.caused = [], set()
        # Each report begins where the previous one has ended.
        self.start = time.monotonic()

    async def begin(self):
        """Leaves all that has happened so far out of the next report."""
        await self.settle()
        self.start = time.monotonic()

    async def through(self, procedure):
        answers, statuses, over = {stream: [] for stream in PROBED}, [], asyncio.Event()
        self.seen, self.caused = [], set()
        timeouts = await self.timeouts()
        async with asyncio.TaskGroup() as observers:
            for stream, subject in PROBED.items():
                observers.create_task(self.probe_stream(subject, answers[stream], over))
            if self.cluster.is_levee:
                observers.create_task(self.watch_status(statuses, over))
            command = await procedure(self)
            outcomes, unacknowledged = await self.settle()
            end = time.monotonic()
            over.set()
        found = {"status": self.disagreements(answers, end)}
        for name, part in self.parts.items():
            planned = procedure in self.planned or (procedure in SWITCHOVERS and not part.repeats_when_moved)
            found[name] = violations(part, outcomes[name], planned)
        for name in unacknowledged:
            found[name]["unacknowledged"] = True
        if procedure in self.planned:
            for (name, kind), count in (await self.timeouts() - timeouts).items():
                found[name][kind] = count
        outage, _ = longest_gap(answers["ORDERS"], self.start, end)
        ends = {name: outcome.resumed for name, outcome in outcomes.items()}
        self.start = end
        found = {name: found[name] for name in found if found[name]}
        return Report(outcomes, found, outage, statuses, command.seconds_until(ends) if command else {})

    def disagreements(self, answers, end):
        def is_unexplained(part):
            times = [self.start, *(line.time for line in part.lines if self.start < line.time < end), end]
            return has_unexplained_pause(self.seen, times)

        # A reader or the holder of a lock also pauses for its own timeouts.
        writers = [part for part in self.parts.values() if not part.source and not part.locked]
        found = {
            "false alarms": false_alarms(self.seen, answers, self.caused),
            "unexplained pauses": [part.name for part in writers if is_unexplained(part)],
        }
        return {name: found[name] for name in found if found[name]}

    async def next_status(self):
        now = time.monotonic()
        return await until(lambda: next((status for status in self.seen if status.start > now), None))

    async def named(self, kind, text):
        """Returns the cause with this text. A status that was requested after the notice time must have it."""
        self.caused.add(kind)
        deadline = time.monotonic() + NOTICE_SECONDS
        while True:
            status = await self.next_status()
            if cause := next((cause for cause in status.causes(kind) if text in cause), None):
                return cause
            assert status.start < deadline, f"no {kind} with {text!r} in {status.problems}"

    async def ended(self, kind):
        async def is_absent():
            return not (await self.next_status()).causes(kind)

        await until(is_absent, 2 * TIMEOUT)

    async def settle(self):
        """Waits until each part has finished all that is due now, and something newer, or for long enough.

        It also waits for the acks, because a lost one repeats its order only after `ack_wait`. It returns the
        outcomes, and the parts whose acks are still missing.
        """
        due = time.monotonic()
        last = (await self.cluster.api("STREAM.INFO.ORDERS"))["state"]["last_seq"]
        unacknowledged = [name for name, part in self.parts.items() if part.consumer]
        while True:
            await asyncio.sleep(1)
            unacknowledged = [name for name in unacknowledged if await self.ack_floor(name) < last]
            now = time.monotonic()
            outcomes = {
                name: judge(part, self.parts.get(part.source), self.start, due, now)
                for name, part in self.parts.items()
            }
            behind = [name for name, outcome in outcomes.items() if outcome.stalled or outcome.missed]
            if all(outcomes[name].ended for name in behind + unacknowledged) or now > due + 2 * TIMEOUT:
                return outcomes, unacknowledged

    async def timeouts(self):
        """Counts what only a long timeout has repaired, which reveals those pauses without a clock."""
        counts = Counter()
        for name, part in self.parts.items():
            counts[name, "heartbeat alarms"] = self.shop.heartbeat_alarms(part)
            # A trigger returns its untried events at a leader change, so its redeliveries show no timeout.
            if part.consumer and not part.consumer.startswith("trigger:"):
                delivered = (await self.cluster.api(f"CONSUMER.INFO.ORDERS.{part.consumer}"))["delivered"]
                # A fair consumer reads ahead of its deliveries.
                counts[name, "redeliveries"] = max(0, delivered["consumer_seq"] - delivered["stream_seq"])
        return counts

    async def ack_floor(self, name):
        info = await self.cluster.request(f"$JS.API.CONSUMER.INFO.ORDERS.{self.parts[name].consumer}")
        return (info or {}).get("ack_floor", {}).get("stream_seq", 0)

    async def probe_stream(self, subject, answers, over):
        """Only a leader refuses a publish for its expected sequence, and it stores nothing."""
        headers = {"Nats-Expected-Last-Sequence": str(2**62)}
        while not over.is_set():
            response = await self.cluster.request(subject, timeout=0.5, headers=headers)
            if response and response["error"]["err_code"] == WRONG_LAST_SEQUENCE:
                answers.append(time.monotonic())
            await asyncio.sleep(PROBE_SECONDS)

    async def watch_status(self, statuses, over):
        while not over.is_set():
            start = time.monotonic()
            said, output, problems = await self.cluster.status()
            self.seen.append(Status(start, time.monotonic(), problems))
            if not statuses or statuses[-1][1] != said:
                statuses.append((time.monotonic() - self.start, said))
                with (self.cluster.directory / "status.log").open("a") as log:
                    print(time.strftime("%T", time.gmtime()), output, file=log)
            await asyncio.sleep(1)
