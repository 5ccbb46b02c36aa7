"""Writes eighth.tar.gz and eighth.json with the eighth release.

Usage: python3 eighth.py PATH_TO_LEVEE

The checked-in files come from commit cc773b8e and must not be regenerated with a later build.
The store has the contents of seventh.py at feature level 8, and what that level added.
The archive also has the store's object store, five backups of the account SHOP, and one of PURGING.
"""

import json
import sys
import tempfile
import time
from base64 import b64decode
from collections import defaultdict
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fifth
import fourth
import second
import seventh
import sixth
import third
from fifth import site_command
from fourth import Parts
from make import CHECKPOINT_S, Client, Recorder, archive, frame
from second import TRANSIENT, Device, text, wait_until
from seventh import lose_unsynced, record_stream, slow_disk
from sixth import SWEEP_STEP

ARCHIVE = "eighth.tar.gz"
# The directory of the backup that has an unfinished purge. eighth.rs has the same.
PURGING_BACKUP = "purging"
# The streams whose limits wait for a trigger, and those limits.
HELD: dict[str, dict[str, Any]] = {
    "HELD_BY_SUBJECT": {"max_msgs_per_subject": 1},
    "HELD_BY_AGE": {"max_age": 10**9},
    "HELD_BY_TTL": {"allow_msg_ttl": True},
}
TRIGGER = "trigger:idle:billing"
# The streams of SHOP that seventh.py does not write, apart from the large ones. SHARED is a standby.
ADDED = ("TENANTS", "SHARED", "CUSTOMERS", "UNDELIVERED", "KV_connect", "BUS_masked", *HELD)
ERASED = ("CUSTOMERS", "UNDELIVERED", "SHARED")
LANES = (("TENANTS", "fair"), ("TENANTS", "keyed"), ("BACKLOG", "fair"))
ZSTD = {"levee.compression": "zstd"}


class Site(third.Site):
    """Adds the flags with which this release does what the earlier scripts expect."""

    def command(self, user: str, *arguments: str) -> None:
        words = list(arguments)
        if ("promote" in words or "--promote" in words) and "--leave-gap" not in words:
            words.append("--no-gap")
        if "--all" in words:
            words.append("--keep-clients")
        if words.count("--yes") > 1:
            words.remove("--yes")
        super().command(user, *words)

    def site_command(self, command: str) -> None:
        self.command("bank", "site", command, "--from", "east", "--all", "--yes")


def create_sites(binary: Path, work: Path) -> tuple[third.Site, third.Site]:
    with patch.object(fourth, "Site", Site):
        east, west = seventh.create_sites(binary, work)
    return east, west


def fill(client: Client, subject: str, count: int) -> None:
    client.socket.sendall(frame(subject, "", "") * (count - 1))
    client.publish(subject)


def write_jobs(client: Client, stream: str) -> None:
    """The consumer has read all jobs, and has delivered an urgent one and the first of each tenant."""
    defaults = {"levee.consumer.fair": "token:2", "levee.consumer.priority": f"{stream}.*.urgent"}
    client.stream(stream, subjects=[f"{stream}.>"], metadata=defaults)
    client.consumer(stream, "fair")
    for tenant in ("acme", "acme", "acme", "bolt", "bolt", "ann"):
        client.publish(f"{stream}.{tenant}.normal", f"a job of {tenant}")
    client.publish(f"{stream}.bolt.urgent", "an urgent job")
    for _ in range(3):
        client.request(client.pull(stream, "fair"), "+ACK")
    client.pull(stream, "fair")
    client.publish(f"{stream}.acme.urgent", "a later urgent job")


def write_lanes(west: third.Site, shop: Client, origin: Client) -> None:
    write_jobs(shop, "TENANTS")
    shop.consumer("TENANTS", "keyed", metadata={"levee.key": "token:2"})
    shop.pull("TENANTS", "keyed")
    write_jobs(origin, "SHARED")
    site_command(west, "protect", "east", "SHARED")

    # With more than 16,384 deferred messages, the ledger has version 8.
    shop.stream("BACKLOG", subjects=["backlog.*"], metadata=ZSTD)
    shop.consumer("BACKLOG", "fair", metadata={"levee.fair": "token:2"})
    fill(shop, "backlog.acme", 16_400)
    fill(shop, "backlog.bolt", 3)
    for _ in range(2):
        shop.request(shop.pull("BACKLOG", "fair"), "+ACK")


def write_holds(shop: Client) -> None:
    """No gateway runs this trigger, so its three events stay beyond the limits."""
    for stream, limit in HELD.items():
        shop.stream(stream, **limit)
        shop.consumer(stream, TRIGGER)
        for number in range(3):
            shop.publish(stream, f"event {number}", {"Nats-TTL": "1s"} if "allow_msg_ttl" in limit else None)


def write_customers(shop: Client) -> None:
    """Each customer has an order and its dead letter."""
    shop.stream("UNDELIVERED", subjects=["undelivered"])
    shop.stream("CUSTOMERS", subjects=["customers.*"])
    shop.consumer("CUSTOMERS", "mailer", metadata={"levee.dead_letter": "undelivered"})
    for name in ("ann", "bob", "eve"):
        shop.publish(f"customers.{name}", f"the address of {name}")
        shop.request(shop.pull("CUSTOMERS", "mailer"), "+TERM")
    wait_until(lambda: shop.api("STREAM.INFO.UNDELIVERED")["state"]["messages"] == 3)


def write_erasures(east: third.Site, west: third.Site) -> None:
    """A backup has the erased messages of CUSTOMERS, so the next one raises the repository to format 2."""
    for site, stream, subject in ((west, "CUSTOMERS", "customers.ann"), (east, "SHARED", "SHARED.ann.*")):
        site.command("operator", "erase", stream, "--account", "SHOP", "--subject", subject, "--yes")


def write_masked_bus(west: third.Site, shop: Client) -> None:
    """The transform counts its runs. One event has a seal, and the other a QoS 2 message's receipt."""
    west.http("PUT", "/v1/buses/masked", {"transform": ".data.runs += 1"})
    event = {"specversion": "1.0", "type": "paid", "source": "/till", "id": "1", "data": {"runs": 0}}
    west.http("POST", "/v1/buses/masked", event, "application/cloudevents+json")
    till = Device(west, "till")
    till.publish("bus/masked/till", '{"runs": 0}', qos=2, packet_id=1)
    till.publish("bus/masked/till", "refused by the transform", qos=1, packet_id=2)
    wait_until(lambda: shop.api("STREAM.INFO.BUS_masked")["state"]["messages"] == 2)


def write_shared_subscription(west: third.Site) -> None:
    """The group has a pull consumer, and a message waits for its absent member."""
    member = Device(west, "member")
    member.exchange(0x82, b"\0\1" + text("$share/crew/alarm") + b"\1")
    member.close()
    time.sleep(1)
    Device(west, "sensor").publish("alarm", "for the group", qos=1, packet_id=1)


def write_connector_bucket(shop: Client) -> None:
    bucket = {"max_msgs_per_subject": 1, "discard": "new", "metadata": {"_levee.connectors": "true"}}
    shop.stream("KV_connect", subjects=["$KV.connect.>"], **bucket)
    shop.publish("$KV.connect.position", "17")


def write_purging_standby(east: third.Site, west: third.Site, shop: Client, flag: Path) -> None:
    """East dies amid a sweep. The standby and its backup have the purged messages, and their rule."""
    origin = Client(east.port, "shop")
    origin.stream("PURGING", subjects=["purging.*"], metadata=ZSTD)
    for _ in range(2):
        fill(origin, "purging.purged", SWEEP_STEP)
        origin.publish("purging.kept")
    site_command(west, "protect", "east", "PURGING")
    flag.write_text("4000")
    origin.socket.sendall(frame("$JS.API.STREAM.PURGE.PURGING", "unread", '{"filter": "purging.purged"}'))
    last = json.dumps({"seq": 1, "next_by_subj": "purging.purged"})
    wait_until(lambda: "error" in json.loads(shop.request("$JS.API.STREAM.MSG.GET.PURGING", last).payload))
    place = ("--to", str(west.dir / PURGING_BACKUP), "--key-file", "key", "--no-resources")
    others = {name.split("~")[0] for name in shop.api("STREAM.NAMES")["streams"]} - {"PURGING"}
    west.command("shop", "backup", "create", *place, *(f"--exclude={name}" for name in sorted(others)))
    east.process.kill()


def start_erasures(west: third.Site, shop: Client) -> None:
    """That of SWEPT waits for the sweep, and that of CUSTOMERS has yet to overwrite its message."""
    operator = Client(west.port, "operator")
    for stream, subject in (("SWEPT", "swept.purged"), ("CUSTOMERS", "customers.bob")):
        request = json.dumps({"subject": subject})
        operator.socket.sendall(frame(f"$JS.API.LEVEE.ERASE.START.SHOP.{stream}", "unread", request))
    wait_until(lambda: shop.api("LEVEE.SITE.INFO.SWEPT", erasures=True).get("erasures"), pause=0)


def check_erasures(shop: Client) -> None:
    for stream in ("SWEPT", "CUSTOMERS"):
        newest = shop.api(f"LEVEE.SITE.INFO.{stream}", erasures=True)["erasures"][-1]
        status = shop.api(f"LEVEE.ERASE.STATUS.SHOP.{stream}", id=newest["id"])
        if status["replicas"][0]["progress"] == "done":
            raise RuntimeError(f"the erasure in {stream} has ended; run the script again")


def wait_for(client: Client, subject: str, request: Any, is_expected: Callable[[Any], bool]) -> None:
    wait_until(lambda: is_expected(client.api(subject, **request)))


def record_lanes(shop: Recorder, stream: str, consumer: str) -> None:
    wait_until(lambda: shop.client.api(f"LEVEE.LANES.{stream}.{consumer}")["num_unsorted"] == 0)
    shop.read(f"LEVEE.LANES.{stream}.{consumer}")
    shop.read(f"CONSUMER.INFO.{stream}.{consumer}", ignore=("created",))


def record_erasures(shop: Recorder, streams: tuple[str, ...]) -> None:
    """Each must come to its end, without a further request."""
    for stream in streams:
        for erasure in shop.read(f"LEVEE.SITE.INFO.{stream}", '{"erasures": true}')["erasures"]:
            subject, request = f"LEVEE.ERASE.STATUS.SHOP.{stream}", {"id": erasure["id"]}
            wait_for(shop.client, subject, request, lambda it: it["replicas"][0]["progress"] == "done")
            shop.read(subject, json.dumps(request), ("copy_on_write",))


def record_audit(shop: Recorder, written_at: int) -> None:
    until = json.dumps({"until": f"{datetime.fromtimestamp(written_at, UTC):%Y-%m-%dT%H:%M:%SZ}"})
    for stream in ("GONE", "PRUNED", "CUSTOMERS", "BUS_masked"):
        shop.read(f"LEVEE.AUDIT.{stream}", until)


def record_work(shop: Recorder) -> None:
    """Takes the next jobs in the order of the lanes, and lets the triggers release their events."""
    for stream in ("TENANTS", "SHARED", "BACKLOG"):
        for _ in range(4):
            shop.pull(stream, "fair")
        record_lanes(shop, stream, "fair")
    shop.pull("TENANTS", "keyed")

    for stream in HELD:
        for _ in range(2):
            shop.pull(stream, TRIGGER)
            shop.write(shop.steps[-1]["answer"]["reply"], "+ACK")
    for stream in HELD:
        wait_for(shop.client, f"STREAM.INFO.{stream}", {}, lambda info: info["state"]["messages"] == 1)
        shop.read(f"STREAM.INFO.{stream}", ignore=("created",))


def record_seal(shop: Recorder) -> None:
    """The bus has kept its key, so the transform does not run again on a sealed event."""
    stored = shop.client.api("STREAM.MSG.GET.BUS_masked", seq=1)["message"]
    lines = (line.split(": ", 1) for line in b64decode(stored["hdrs"]).decode().splitlines()[1:] if line)
    headers = {name: value for name, value in lines if name != "Nats-Msg-Id"}
    shop.write(stored["subject"], b64decode(stored["data"]).decode(), headers)
    if shop.read("STREAM.MSG.GET.BUS_masked", '{"seq": 3}', ("time",))["message"]["data"] != stored["data"]:
        raise RuntimeError("the event was transformed again")


def record_store(west: third.Site, written_at: int, parts: Parts) -> None:
    with west.running(kill=True) as (shop, _):
        opened = Recorder(shop, parts["opened"])
        # A report of the lanes moves the consumer's position, so it precedes all infos.
        for stream, consumer in LANES:
            record_lanes(opened, stream, consumer)
        second.record_streams(opened, (*ADDED, "$MQTT_refused"))
        record_erasures(opened, (*ERASED, "SWEPT"))
        record_audit(opened, written_at)
        record_purging(opened)
        # The forks have the ends of their gaps. A stream without a count of replicas is to grow.
        for stream in ("GAPPED", "RESTORED"):
            opened.read(f"LEVEE.SITE.INFO.{stream}", '{"config": true}')

        for stream in ("SHARED", "PURGING"):
            site_command(west, "promote", "east", stream)
        served = Recorder(shop, parts["served"])
        record_work(served)
        record_seal(served)
        record_purged(served)
        served.write("$JS.API.STREAM.DELETE.KV_connect")
        time.sleep(CHECKPOINT_S)
        served.read("LEVEE.AUDIT.KV_connect", ignore=("time", "id", "client"))


def record_purging(shop: Recorder) -> None:
    for sequence in (1, SWEEP_STEP + 2):
        shop.get("PURGING", seq=sequence, next_by_subj=">")


def record_purged(shop: Recorder) -> None:
    wait_until(lambda: shop.client.api("STREAM.INFO.PURGING")["state"]["messages"] == 2)
    shop.read("STREAM.INFO.PURGING", '{"subjects_filter": ">"}', (*TRANSIENT, "created", "stored_bytes"))


def record_backup(west: third.Site, parts: Parts) -> None:
    """Continues on the store that seventh.py has restored."""
    with west.running(kill=True) as (shop, _):
        restored = Recorder(shop, parts["restored"])
        for stream in ADDED:
            record_stream(restored, stream)
        for stream in ERASED:
            restored.read(f"LEVEE.SITE.INFO.{stream}", '{"erasures": true}')
        record_work(restored)

        place = ("--from", str(west.dir / PURGING_BACKUP), "--key-file", "key")
        west.command("shop", "backup", "restore", *place, "--promote", "--yes")
        record_purging(Recorder(shop, parts["purged"]))
        record_purged(Recorder(shop, parts["purged"]))


def write_checkpointed(east: third.Site, west: third.Site, shop: Client, origin: Client) -> int:
    """Returns what seventh.py's write_removals returns."""
    fifth.write_checkpointed(east, west, shop, origin)
    sixth.write_gaps(west, shop, origin)
    sixth.write_options(shop)
    sixth.write_resources(west, shop)
    seventh.write_buckets(shop)
    seventh.write_watcher(west, origin)
    seventh.write_trigger(west)
    write_lanes(west, shop, origin)
    write_holds(shop)
    write_customers(shop)
    write_masked_bus(west, shop)
    write_shared_subscription(west)
    write_connector_bucket(shop)
    until = seventh.write_removals(west, shop)
    write_erasures(east, west)
    sixth.write_site_records(east, west)
    return until


def write(east: third.Site, west: third.Site) -> int:
    """Returns what seventh.py's write_removals returns."""
    with slow_disk(east.dir) as east_flag, east.running(kill=True) as (origin, _):
        # The first loss of EARLY becomes an earlier one when the second is recorded.
        for loss in ("first", "second"):
            with west.running(kill=True) as (shop, _):
                shop.stream("EARLY", metadata={"levee.fsync": "background"})
                shop.publish("EARLY", f"before the {loss} gap")
            lose_unsynced(west)
        with west.running(kill=False) as (shop, _):
            until = write_checkpointed(east, west, shop, origin)
        with slow_disk(west.dir) as flag, west.running(kill=True) as (shop, _):
            fifth.write_logged(west, shop)
            write_purging_standby(east, west, shop, east_flag)
            # Each step of the sweep waits for a sync, so it outlasts the remaining requests.
            flag.write_text("200")
            sixth.write_logged(west, shop, amid_sweep=lambda: start_erasures(west, shop))
            shop.publish("EARLY", "before the third gap")
            check_erasures(shop)
        lose_unsynced(west)
    return until


def main(binary: Path, work: Path) -> None:
    east, west = create_sites(binary, work)
    acks, packet_id = third.write(east, west)
    transactions, member = fourth.write(east, west)
    until = write(east, west)
    archive(ARCHIVE, *(west.dir / name for name in ("jetstream", "tier", "backups", PURGING_BACKUP)))
    numbers = {"packet_id": packet_id, "written_at": int(time.time()) + 1, "until": until}
    streams = fifth.inspect(west)
    fifth.check_logs(streams, WAITING=1, CHORES=1, EARLY=1)
    sixth.check_sweep(streams["SWEPT"])
    if streams["PURGING"]["state"]["messages"] < SWEEP_STEP // 2:
        raise RuntimeError("the standby has the end of the sweep; run the script again")

    added: Parts = defaultdict(list)
    west.unpack(ARCHIVE)
    record_store(west, numbers["written_at"], added)
    parts = fifth.record(west, ARCHIVE, acks, transactions, member)
    sixth.record_backup(west, parts["restored"])
    seventh.record_backup(west, parts["restored"])
    record_backup(west, parts)
    west.unpack(ARCHIVE)
    sixth.record_store(west, parts)
    west.unpack(ARCHIVE)
    seventh.record_store(west, until, parts)
    for name, steps in added.items():
        parts[name] += steps
    third.save("eighth.json", numbers, parts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
