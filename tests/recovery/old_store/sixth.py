"""Writes sixth.tar.gz and sixth.json with the sixth release.

Usage: python3 sixth.py PATH_TO_LEVEE

The checked-in files come from commit e300e2b6 and must not be regenerated with a later build.
The store has the contents of fifth.py at feature level 6, and what that level added.
The archive also has the store's object store, and four backups of the account SHOP.
"""

import json
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import fifth
import fourth
import second
import third
from fifth import return_request, site_command
from fourth import Parts
from make import CENTURY, CHECKPOINT_S, VOLATILE, Client, Recorder, archive, frame, stable
from second import TRANSIENT, wait_until
from third import Site

ARCHIVE = "sixth.tar.gz"
# sixth.rs adds the same accounts. DEPOT has no streams, and its clients have moved to east.
ACCOUNTS = """system_account: OPS
accounts {
  OPS { users: [{ user: operator, password: operator }] }
  DEPOT { jetstream: enabled, users: [{ user: depot, password: depot }] }"""
# The streams of SHOP that fifth.py does not write, apart from the large SWEPT. WAITING is a standby.
ADDED = ("CHORES", "FAILED", "FLEETING", "WAITING")
GAPPED = ("KV_stock", "GAPPED", "GAPPED_COPY")
# The messages that one step of a sweep removes. SWEPT keeps one message for each step.
SWEEP_STEP, SWEEP_STEPS = 16_384, 8
# What lasts this long is pending in the tests, except in the one whose clock is an hour ahead.
HALF_AN_HOUR = timedelta(minutes=30)
BUS = "/v1/buses/parcels"
RESOURCES = ("", "/triggers/logged", "/triggers/oauth2", "/triggers/aws", "/schedules")


def create_sites(binary: Path, work: Path) -> tuple[Site, Site]:
    east, west = fourth.create_sites(binary, work)
    for config in (east.dir / "server.conf", west.dir / "server.conf"):
        text = config.read_text().replace("accounts {", ACCOUNTS)
        text = text.replace("event_gateway {", 'event_gateway { allow_sinks: ["127.0.0.1/32"],')
        config.write_text(text.replace("[BANK, SHOP]", "[BANK, SHOP, DEPOT]"))
    return east, west


def write_site_records(east: Site, west: Site) -> None:
    """West gets each kind: exclusions, a notice, a stopped rule, a rule for later accounts, and a home."""
    for site, other, pattern in ((west, east, "TMP_*"), (east, west, "LOCAL_*")):
        site.command("depot", "site", "protect", "--from", other.name, "--all", "--exclude", pattern, "--yes")
    west.command("depot", "site", "clients", "--from", "west", "--to", "east", "--yes")
    # Without this record, the next rule would apply to SHOP.
    west.command("shop", "site", "protect", "--from", "east", "--stop", "--yes")
    policy = {"rule": {"from": "east"}, "exclude": ["SCRATCH_*"]}
    Client(west.port, "operator").api("LEVEE.SITE.ACCOUNTS", later_accounts=policy)


def write_gaps(west: Site, shop: Client, origin: Client) -> None:
    """A bucket and a stream continue after a gap, with a consumer before it and a mirror across it."""
    bucket = {"max_msgs_per_subject": 3, "discard": "new", "allow_direct": True}
    origin.stream("KV_stock", subjects=["$KV.stock.>"], **bucket)
    for key in ("nails", "nails", "screws"):
        origin.publish(f"$KV.stock.{key}", "before the gap")
    for stream in ("GAPPED", "WAITING"):
        origin.stream(stream)
        origin.consumer(stream, "reader")
        for number in range(2):
            origin.publish(stream, f"message {number}")
        origin.request(origin.pull(stream, "reader"), "+ACK")
    for stream in ("KV_stock", "GAPPED", "WAITING"):
        site_command(west, "protect", "east", stream)
    site_command(west, "promote", "east", "KV_stock")
    west.command("shop", "site", "promote", "--from", "east", "--stream", "GAPPED", "--leave-gap", "--yes")
    for subject in ("$KV.stock.nails", "$KV.stock.bolts", "GAPPED"):
        shop.publish(subject, "after the gap")
    shop.stream("GAPPED_COPY", mirror={"name": "GAPPED"})
    wait_until(lambda: shop.api("STREAM.INFO.GAPPED_COPY")["state"]["messages"] == 3)


def write_options(shop: Client) -> None:
    """Of five jobs, the worker has a dead letter, a receipt and a delayed nak."""
    shop.stream("FAILED", subjects=["failed.>"])
    defaults = {"dead_letter": "failed.chores", "max_deliver": "1"}
    metadata = {f"levee.consumer.{key}": value for key, value in defaults.items()}
    shop.stream("CHORES", metadata={**metadata, "levee.confirm_mqtt": "true"})
    shop.consumer("CHORES", "worker")
    shop.consumer("CHORES", "patient", metadata={"levee.max_deliver": "3", "levee.nak_delays": "24h"})
    for number in range(1, 6):
        shop.publish("CHORES", f"job {number}")
    for verdict in ("-NAK", "+ACK", "+ACK"):
        shop.request(shop.pull("CHORES", "worker"), verdict)
    shop.publish(*return_request(shop, "CHORES", 2))
    shop.request(shop.pull("CHORES", "worker"), "+ACK")
    shop.request(shop.pull("CHORES", "patient"), "-NAK")

    # From level 6 on, the rows have the exact end of a TTL.
    shop.stream("FLEETING", allow_msg_ttl=True)
    for ttl in (f"{HALF_AN_HOUR.seconds}s", CENTURY):
        shop.publish("FLEETING", ttl, {"Nats-TTL": ttl})


def write_resources(west: Site, shop: Client) -> None:
    west.http("PUT", BUS, {"attempts": {"max_age": "30d"}, "bindings": True})
    shop.stream("LOGGED")
    west.http("PUT", f"{BUS}/triggers/logged", {"sink": "subject:LOGGED"})
    # No event passes their filter, so they never connect.
    with socket.create_server(("127.0.0.1", 0)) as sink:
        url = f"http://127.0.0.1:{sink.getsockname()[1]}"
        held = {"sink": url, "filters": [{"exact": {"type": "none"}}], "delivery": {"onOutage": "hold"}}
        for name, auth in {
            "oauth2": {"token_url": url, "client_id": "id", "client_secret": "secret"},
            "aws": {"service": "lambda", "region": "r", "access_key_id": "id", "secret_access_key": "secret"},
        }.items():
            west.http("PUT", f"{BUS}/triggers/{name}", {**held, "auth": {name: auth}})
    event = {"specversion": "1.0", "type": "sent", "source": "/depot", "id": "1"}
    west.http("POST", BUS, event, "application/cloudevents+json")
    wait_until(lambda: shop.api("STREAM.INFO.ATTEMPTS_parcels")["state"]["messages"] == 1)
    due = f"@at {datetime.now(UTC) + HALF_AN_HOUR:%Y-%m-%dT%H:%M:%SZ}"
    west.http("PUT", f"{BUS}/schedules/pickup", {"schedule": due, "type": "due", "source": "/depot"})


def write_logged(west: Site, shop: Client, amid_sweep: Callable[[], None] = lambda: None) -> None:
    """Ends amid a sweep, with a request for a gap and a return that are only in the logs."""
    shop.stream("SWEPT", subjects=["swept.*"], allow_direct=True, metadata={"levee.compression": "zstd"})
    for _ in range(SWEEP_STEPS):
        shop.socket.sendall(frame("swept.purged", "", "") * SWEEP_STEP)
        shop.publish("swept.kept")
    returned = return_request(shop, "CHORES", 3)

    shop.socket.sendall(frame("$JS.API.STREAM.PURGE.SWEPT", "unread", '{"filter": "swept.purged"}'))
    wait_until(lambda: "404" in shop.request("$JS.API.DIRECT.GET.SWEPT", '{"seq": 1}').header[:12], pause=0)
    amid_sweep()
    # The sweep would end before the next checkpoint is due.
    west.process.send_signal(signal.SIGSTOP)
    time.sleep(1.5 * CHECKPOINT_S)
    west.process.send_signal(signal.SIGCONT)
    shop.api("LEVEE.SITE.RECLAIM.WAITING", leave_gap=True)
    shop.publish(*returned)


def check_sweep(swept: Any) -> None:
    """Fails unless the sweep is unfinished, and the checkpoint has it. Then only its steps are in the log."""
    log, steps_left = swept["log"], swept["state"]["messages"] // SWEEP_STEP
    if steps_left == 0 or log["last"] - log["checkpoint"] > SWEEP_STEPS - steps_left:
        raise RuntimeError(f"the sweep has {steps_left} steps left and the log {log}; run the script again")


def record_messages(shop: Recorder, stream: str) -> None:
    """Unlike second.py, this steps over gaps."""
    last, sequence = shop.client.api(f"STREAM.INFO.{stream}")["state"]["last_seq"], 0
    while sequence < last:
        request = json.dumps({"seq": sequence + 1, "next_by_subj": ">"})
        sequence = shop.read(f"STREAM.MSG.GET.{stream}", request)["message"]["seq"]


def record_site_records(west: Site, shop: Client, steps: list[Any]) -> None:
    others = ("links", "streams", "total", "servers", "feature_level", "unprotected", "without_standby")
    depot = Recorder(Client(west.port, "depot", "levee test"), steps)
    depot.read("LEVEE.SITE.STATUS", "{}", others)
    depot.read("LEVEE.SITE.STATUS", '{"clients": "home"}', ("census",))
    Recorder(shop, steps).read("LEVEE.SITE.STATUS", "{}", others)


def record_resources(west: Site, steps: list[Any]) -> None:
    for path in (BUS + resource for resource in RESOURCES):
        answer = stable(json.loads(west.http("GET", path, None)), VOLATILE | {"status"})
        steps.append({"path": path, "answer": answer})


def record_work(shop: Recorder) -> None:
    """Continues after the gaps, and by the options."""
    for _ in range(3):
        shop.write("$KV.stock.screws", "a later value")
    shop.read("STREAM.INFO.KV_stock", '{"subjects_filter": ">"}', ("created", "first_ts", "last_ts"))
    shop.write("GAPPED", "a later message")
    shop.get("GAPPED_COPY", ("time",), last_by_subj="GAPPED")
    for _ in range(2):
        shop.pull("GAPPED", "reader")

    # With a receipt, the second job counts as finished. A restore drops that.
    subject, body = return_request(shop.client, "CHORES", 2)
    shop.write(subject, json.dumps({"seq": {"check": {**json.loads(body)["seq"], "letter_mark": 0}}}))
    for consumer in ("worker", "patient"):
        shop.pull("CHORES", consumer)
        shop.read(f"CONSUMER.INFO.CHORES.{consumer}", ignore=("created",))


def record_store(west: Site, parts: Parts) -> None:
    with west.running(kill=True) as (shop, _):
        opened = Recorder(shop, parts["opened"])
        second.record_streams(opened, (*ADDED, "BUS_parcels", "ATTEMPTS_parcels", "LOGGED"))
        wait_until(lambda: shop.api("STREAM.INFO.SWEPT")["state"]["messages"] == SWEEP_STEPS)
        for stream in (*GAPPED, "SWEPT"):
            # The estimate of the compressed size changes when the swept blocks are dropped.
            opened.read(f"STREAM.INFO.{stream}", '{"subjects_filter": ">"}', (*TRANSIENT, "stored_bytes"))
            record_messages(opened, stream)
        record_site_records(west, shop, parts["opened"])
        record_resources(west, parts["resources"])
        record_work(Recorder(shop, parts["worked"]))


def record_backup(west: Site, steps: list[Any]) -> None:
    """Continues on the store that fifth.py has restored."""
    with west.running(kill=True) as (shop, _):
        restored = Recorder(shop, steps)
        for stream in ADDED + GAPPED:
            record_messages(restored, stream)
        record_work(restored)


def main(binary: Path, work: Path) -> None:
    east, west = create_sites(binary, work)
    acks, packet_id = third.write(east, west)
    transactions, member = fourth.write(east, west)
    with east.running(kill=True) as (origin, _):
        with west.running(kill=False) as (shop, _):
            fifth.write_checkpointed(east, west, shop, origin)
            write_gaps(west, shop, origin)
            write_options(shop)
            write_resources(west, shop)
            write_site_records(east, west)
        with west.running(kill=True) as (shop, _):
            fifth.write_logged(west, shop)
            write_logged(west, shop)
    archive(ARCHIVE, *(west.dir / name for name in ("jetstream", "tier", "backups")))
    numbers = {"packet_id": packet_id, "written_at": int(time.time()) + 1}
    streams = fifth.inspect(west)
    fifth.check_logs(streams, WAITING=1, CHORES=1)
    check_sweep(streams["SWEPT"])

    parts = fifth.record(west, ARCHIVE, acks, transactions, member)
    record_backup(west, parts["restored"])
    west.unpack(ARCHIVE)
    record_store(west, parts)
    third.save("sixth.json", numbers, parts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
