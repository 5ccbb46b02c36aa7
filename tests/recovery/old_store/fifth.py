"""Writes fifth.tar.gz and fifth.json with the fifth release.

Usage: python3 fifth.py PATH_TO_LEVEE

The checked-in files come from commit f732b644 and must not be regenerated with a later build.
The store has the contents of fourth.py at feature level 5, and what that level added.
The archive also has the store's object store, and four backups of the account SHOP.
"""

import json
import struct
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import fourth
import second
import third
from fourth import ONE, Parts, Transaction, backup, succeeded
from make import CENTURY_NS, CHECKPOINT_S, Client, Recorder, archive
from second import text, wait_until
from third import Kafka, Site

ARCHIVE = "fifth.tar.gz"
# The streams of SHOP that fourth.py does not write, apart from the large LEASED. TASKS is a standby.
ADDED = ("JOBS", "TASKS", "FEED", "GATHERED", "recent")
LIST_OFFSETS, EARLIEST = 2, -2
# A lease is renewed after this many writes.
RENEWAL = 128
KEEP = {"levee.keep_options": "true"}
WORKER = {"durable_name": "worker", "ack_policy": "explicit", "backoff": [CENTURY_NS], "max_deliver": 5}


def site_command(site: Site, verb: str, other: str, stream: str) -> None:
    site.command("shop", "site", verb, "--from", other, "--stream", stream, "--yes")


def return_request(client: Client, stream: str, sequence: int) -> tuple[str, str]:
    stored = client.api(f"STREAM.MSG.GET.{stream}", seq=sequence)["message"]
    body = {"seq": {"only": sequence, "time": stored["time"]}}
    return f"$JS.API.CONSUMER.RESET.{stream}.worker", json.dumps(body)


def lease_request(sequence: int) -> dict[str, Any]:
    """Asks whether the lease of the standby in east still has a sequence."""
    standby = {"site": "east", "stream": "LEASED"}
    return {"lease_of": standby, "is_successor": True, "last_seq": sequence, "witnesses": {}}


def is_leased(shop: Client, sequence: int) -> bool:
    return bool(shop.api("LEVEE.SITE.INFO.LEASED", **lease_request(sequence))["is_in_doubt"])


def wait_for_source(shop: Client, count: int) -> None:
    wait_until(lambda: shop.api("STREAM.INFO.GATHERED")["state"]["messages"] == count)


def write_returns(client: Client, stream: str) -> None:
    """Of four finished jobs, the first is returned and delivered, and the second is only returned."""
    client.stream(stream, metadata={**KEEP, "levee.compression": "zstd"})
    client.consumer(stream, "worker", **WORKER, metadata={**KEEP, "levee.nak_uses_backoff": "true"})
    client.consumer(stream, "idle", metadata={"levee.disconnect_grace": "10s"})
    for number in range(1, 5):
        client.publish(stream, f"job {number}")
        client.request(client.pull(stream, "worker"), "+ACK")
    client.publish(*return_request(client, stream, 1))
    client.pull(stream, "worker")
    client.publish(*return_request(client, stream, 2))


def write_checkpointed(east: Site, west: Site, shop: Client, origin: Client) -> None:
    write_returns(shop, "JOBS")
    write_returns(origin, "TASKS")
    site_command(west, "protect", "east", "TASKS")
    shop.stream("LEASED")
    site_command(east, "protect", "west", "LEASED")
    # Meta remembers the promotion of a stream that is gone.
    origin.stream("GONE")
    for verb in ("protect", "switchover"):
        site_command(west, verb, "east", "GONE")
    shop.api("STREAM.DELETE.GONE")
    # Kafka's readers see the start of this topic move in steps.
    shop.stream("recent", subjects=["recent"], max_msgs=1, metadata={"levee.partitions": "1"})
    shop.stream("FEED")
    shop.stream("GATHERED", sources=[{"name": "FEED"}])
    for number in range(3):
        for subject in ("recent", "FEED", "LEASED"):
            shop.publish(subject, f"message {number}")
    wait_for_source(shop, 3)


def write_logged(west: Site, shop: Client) -> None:
    """Ends with a renewal, a new term, a return and an abort that are only in the logs."""
    kafka = fourth.coordinator(west, [])
    backup(west, "create")
    # The source keeps its position in the stream that the backup has.
    shop.api("STREAM.DELETE.FEED")
    shop.stream("FEED")
    shop.publish("FEED", "of another stream")
    wait_for_source(shop, 4)
    for _ in range(RENEWAL - 8):
        last = shop.publish("LEASED")["seq"]
    aborted = Transaction(kafka, "aborted at level 5", 50)
    time.sleep(10 * CHECKPOINT_S)

    if not is_leased(shop, last):
        raise RuntimeError("the lease was renewed too early")
    while is_leased(shop, last):
        shop.publish("LEASED")
    shop.publish("LEASED", "after the renewal")
    shop.publish("JOBS", "in a new term")
    shop.publish(*return_request(shop, "JOBS", 3))
    succeeded(aborted.end(kafka, commit=False))


def inspect(west: Site) -> dict[str, Any]:
    """What the stopped server's store has of each stream, by name."""
    command = [str(west.binary), "store", "inspect", ".", "--json", "-c", "server.conf"]
    report = json.loads(subprocess.run(command, cwd=west.dir, check=True, stdout=subprocess.PIPE).stdout)
    return {stream["name"]: stream for stream in report["streams"]}


def check_logs(streams: dict[str, Any], **logged: int) -> None:
    """Fails unless each stream has so many entries after its checkpoint."""
    for stream, entries in logged.items():
        log = streams[stream]["log"]
        if log["last"] - log["checkpoint"] < entries:
            raise RuntimeError(f"{stream} has the log {log}; run the script again")


def record_terms(shop: Recorder) -> None:
    for stream in ("JOBS", "TASKS", "LEASED"):
        shop.read(f"LEVEE.SITE.INFO.{stream}", '{"terms": true}', ("lineage", "is_between_terms"))


def record_worker(shop: Recorder, stream: str, deliveries: int) -> None:
    # Only the last job is not yet returned.
    for sequence in (1, 2, 4):
        shop.write(*return_request(shop.client, stream, sequence))
    for _ in range(deliveries):
        shop.pull(stream, "worker")
    shop.read(f"CONSUMER.INFO.{stream}.worker", ignore=("created",))


def record_store(west: Site, parts: Parts) -> None:
    with west.running(kill=True) as (shop, _):
        opened = Recorder(shop, parts["opened"])
        second.record_streams(opened, ADDED)
        record_terms(opened)
        for sequence in range(RENEWAL - 8, shop.api("STREAM.INFO.LEASED")["state"]["last_seq"] + 1):
            opened.read("LEVEE.SITE.INFO.LEASED", json.dumps(lease_request(sequence)))
        partition = ONE + text("recent") + ONE + struct.pack(">iq", 0, EARLIEST)
        Kafka(west, parts["kafka_reads"]).call(LIST_OFFSETS, 1, struct.pack(">i", -1) + partition)

        site_command(west, "promote", "east", "TASKS")
        backup(west, "restore", "--stream", "FEED", "--overwrite", "--yes")
        resumed = Recorder(shop, parts["resumed"])
        record_worker(resumed, "JOBS", 4)
        record_worker(resumed, "TASKS", 2)
        # The options outlast updates that omit them.
        resumed.write("$JS.API.STREAM.UPDATE.JOBS", '{"name": "JOBS"}')
        update = json.dumps({"stream_name": "JOBS", "config": WORKER})
        resumed.write("$JS.API.CONSUMER.CREATE.JOBS.worker", update)
        resumed.write("FEED", "after the restore")
        wait_for_source(shop, 5)
        resumed.get("GATHERED", ("time", "hdrs"), seq=5)


def record_backup(west: Site, steps: list[Any]) -> None:
    """Continues on the store that fourth.py has restored."""
    with west.running(kill=True) as (shop, _):
        restored = Recorder(shop, steps)
        for stream in ADDED:
            for sequence in range(1, shop.api(f"STREAM.INFO.{stream}")["state"]["last_seq"] + 1):
                restored.get(stream, seq=sequence)
        record_terms(restored)
        for stream in ("JOBS", "TASKS"):
            record_worker(restored, stream, 2)


def record(west: Site, stored: str, acks: list[str], transactions: list[Transaction], member: bytes) -> Parts:
    """Leaves the store that was restored from the backups."""
    parts: Parts = defaultdict(list)
    west.unpack(stored)
    record_store(west, parts)
    west.unpack(stored)
    third.record_store(west, acks, parts)
    fourth.record(west, stored, transactions, member, parts)
    record_backup(west, parts["restored"])
    return parts


def main(binary: Path, work: Path) -> None:
    east, west = fourth.create_sites(binary, work)
    acks, packet_id = third.write(east, west)
    transactions, member = fourth.write(east, west)
    with east.running(kill=True) as (origin, _):
        with west.running(kill=False) as (shop, _):
            write_checkpointed(east, west, shop, origin)
        with west.running(kill=True) as (shop, _):
            write_logged(west, shop)
    archive(ARCHIVE, *(west.dir / name for name in ("jetstream", "tier", "backups")))
    numbers = {"packet_id": packet_id, "written_at": int(time.time()) + 1}
    check_logs(inspect(west), LEASED=6, JOBS=2)

    third.save("fifth.json", numbers, record(west, ARCHIVE, acks, transactions, member))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
