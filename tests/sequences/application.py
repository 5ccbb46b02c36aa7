"""A bucket, a work queue, a stream and its source, with the record of what they must keep.

A message is known by its subject, which is unique. The one key that is overwritten is known by its value too.
"""

import base64
import itertools
from collections import Counter
from dataclasses import dataclass

from deployment import SITES

BUCKET, JOBS, ORDERS, BILLING = "KV_settings", "JOBS", "ORDERS", "BILLING"
PREFIXES = {BUCKET: "$KV.settings", JOBS: "jobs", ORDERS: "orders"}
CONFIGS = {
    BUCKET: {"max_msgs_per_subject": 1, "discard": "new", "allow_rollup_hdrs": True, "deny_delete": True},
    JOBS: {"retention": "workqueue"},
    ORDERS: {},
    BILLING: {"sources": [{"name": ORDERS}]},
}
HOT_KEY = "$KV.settings.hot"
# More than a purge removes, so that the number of removals does not reveal that a purge was undone.
OVERWRITES = 4


@dataclass
class Copy:
    """A stream in one site."""

    role: str
    messages: Counter
    sequences: list
    subjects: list
    # Why a standby does not follow its origin.
    error: str


def sequences(state):
    """The live sequences, or only the bounds and the removals if a promotion has left a gap."""
    span, deleted = range(max(state["first_seq"], 1), state["last_seq"] + 1), state.get("deleted", [])
    if len(span) > state["messages"] + len(deleted):
        return [span, deleted]
    return [seq for seq in span if seq not in deleted]


def held(streams, name):
    """The messages of one of a site's streams, which may be missing."""
    return set(streams[name].messages) if name in streams else set()


def kept(streams, name):
    """The same, with those that were set aside."""
    return held(streams, name).union(*(held(streams, one) for one in streams if f"{name}_DIVERGED_" in one))


class Application:
    def __init__(self, sites):
        self.sites, self.numbers = sites, itertools.count(1)
        # The acknowledged messages that no client has removed, and that no confirmed plan has counted.
        self.owed = {name: set() for name in CONFIGS}
        # The sites as they were last read, and when that ended.
        self.seen, self.seen_at = {}, None

    async def create(self, site, name):
        subjects = [f"{PREFIXES[name]}.>"] if name in PREFIXES else []
        config = {"name": name, "subjects": subjects, **CONFIGS[name]}
        is_created = await self.change(site, f"STREAM.CREATE.{name}", config)
        if is_created and name == JOBS:
            worker = {"stream_name": JOBS, "config": {"durable_name": "worker", "ack_policy": "explicit"}}
            assert await self.change(site, f"CONSUMER.CREATE.{JOBS}.worker", worker)
        return is_created

    async def add_subject(self, site, name):
        info = await self.sites.api(site, f"STREAM.INFO.{name}")
        if subjects := info.get("config", {}).get("subjects"):
            subjects.append(f"added.{next(self.numbers)}")
            await self.change(site, f"STREAM.UPDATE.{name}", info["config"])

    async def remove(self, site, verb, names):
        """Purges or deletes streams."""
        streams = await self.read(site)
        if ORDERS in names:
            # The source will have the only copies.
            self.owed[BILLING] |= held(streams, BILLING)
        for name in names:
            if name in streams and await self.change(site, f"STREAM.{verb}.{name}"):
                self.owed[name.partition("_DIVERGED_")[0]] -= self.resolve(held(streams, name))

    async def change(self, site, endpoint, body=None):
        error = (await self.sites.api(site, endpoint, body)).get("error")
        if error:
            print(f"{site} refuses {endpoint}: {error}")
        return not error

    async def publish(self, site, names=PREFIXES):
        """Sends a message to each stream, and returns those that acknowledge it."""
        number = next(self.numbers)
        subjects = {name: f"{PREFIXES[name]}.{site}{number}" for name in names}
        acks = await self.sites.ask(site, [(subject, number) for subject in subjects.values()])
        writable = [name for name, ack in zip(names, acks, strict=True) if "error" not in ack]
        for name in writable:
            self.owed[name].add(subjects[name])
        return writable

    async def work(self):
        """Clients of both sites write wherever they can, since not all of them learn of a failover."""
        for site in SITES:
            await self.overwrite(site)
            if JOBS in await self.publish(site):
                await self.publish(site, [JOBS])
                await self.finish_job(site)

    async def overwrite(self, site):
        last, values = await self.hot_value(site, BUCKET), list(itertools.islice(self.numbers, OVERWRITES))
        acks = await self.sites.ask(site, [(HOT_KEY, value) for value in values])
        stored = [(ack["seq"], value) for ack, value in zip(acks, values, strict=True) if "error" not in ack]
        if stored:
            self.owed[BUCKET].discard(last)
            self.owed[BUCKET].add(f"{HOT_KEY}={max(stored)[1]}")

    async def finish_job(self, site):
        pull = f"$JS.API.CONSUMER.MSG.NEXT.{JOBS}.worker"
        job, reply = await self.sites.pull(site, pull, '{"batch": 1, "no_wait": true}')
        if reply:
            self.owed[JOBS].discard(job)
            await self.sites.requests(site, [(reply, "+ACK")])

    async def hot_value(self, site, name):
        """Only the key if the stream refuses reads, as a fenced one does."""
        found = await self.sites.api(site, f"STREAM.MSG.GET.{name}", {"last_by_subj": HOT_KEY})
        if "error" in found:
            return HOT_KEY
        return f"{HOT_KEY}={base64.b64decode(found['message']['data']).decode()}"

    def resolve(self, messages):
        """Adds each value that a key may have whose stream refuses reads."""
        return messages | {one for one in self.owed[BUCKET] if one.partition("=")[0] in messages}

    async def read(self, site):
        """All streams of a site, by name. Reads are costly, so none is repeated while virtual time stands still."""
        if self.sites.now() != self.seen_at:
            self.seen.clear()
        if site not in self.seen:
            self.seen[site] = await self.fetch(site)
            self.seen_at = self.sites.now()
        return self.seen[site]

    async def fetch(self, site):
        streams = {}

        async def errors():
            streams.clear()
            listed = await self.sites.api(site, "STREAM.NAMES")
            names = listed.get("streams") or []
            details = {"subjects_filter": ">", "deleted_details": True}
            requests = [(f"$JS.API.STREAM.INFO.{name}", details) for name in names]
            requests += [(f"$JS.API.LEVEE.SITE.INFO.{name}", {"config": True}) for name in names]
            responses = await self.sites.ask(site, requests)
            if found := [one["error"] for one in (listed, *responses) if one.get("error")]:
                return found
            for name, info, replication in zip(names, responses, responses[len(names) :], strict=False):
                streams[name] = await self.describe(site, name, info["state"], replication)
            return []

        found = await self.sites.wait(errors, 30)
        assert not found, f"{site} cannot be read: {found}"
        return streams

    async def describe(self, site, name, state, replication):
        messages = Counter(state.get("subjects"))
        if count := messages.pop(HOT_KEY, 0):
            messages[await self.hot_value(site, name)] = count
        lags = replication.get("origins") or []
        return Copy(
            role=replication["role"],
            messages=messages,
            sequences=sequences(state),
            subjects=replication.get("origin_config", {}).get("subjects") or [],
            error="".join(lag.get("error", "") for lag in lags),
        )

    async def read_both(self):
        return {site: await self.read(site) for site in SITES}
