"""Writes seventh.tar.gz and seventh.json with the seventh release.

Usage: python3 seventh.py PATH_TO_LEVEE

The checked-in files come from commit 20e6dea8 and must not be regenerated with a later build.
The store has the contents of sixth.py at feature level 7, and what that level added.
The archive also has the store's object store, and five backups of the account SHOP.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fifth
import fourth
import sixth
import third
from fifth import site_command
from fourth import Parts, backup
from make import CENTURY_NS, HERE, VOLATILE, Client, Recorder, archive, stable
from second import TRANSIENT, wait_until
from sixth import BUS
from third import Site

ARCHIVE = "seventh.tar.gz"
# The streams of SHOP that sixth.py does not write, apart from EARLY. WATCHED is a standby.
ADDED = ("OBJ_files", "KV_full", "PRUNED", "RESTORED", "WATCHED")
ROLLUP = {"Nats-Rollup": "sub"}
TRIGGER = f"{BUS}/triggers/renewed"


def create_sites(binary: Path, work: Path) -> tuple[Site, Site]:
    east, west = sixth.create_sites(binary, work)
    keys = 'event_gateway { aws_credentials: [{ name: billing, file: "aws.json", accounts: [SHOP] }],'
    for site in (east, west):
        (site.dir / "aws.json").write_text('{"Version": 1, "AccessKeyId": "id", "SecretAccessKey": "secret"}')
        config = site.dir / "server.conf"
        config.write_text(config.read_text().replace("event_gateway {", keys))
    # The earlier scripts expect an overwritten stream to continue right after its backup.
    west.overwrite_flags = ("--no-gap",)
    return east, west


@contextmanager
def slow_disk(work: Path) -> Iterator[Path]:
    """Yields a file. The syncs of a server that starts meanwhile take as many milliseconds longer as it says."""
    library, flag = work / "faults.so", work / "slow"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, HERE / "../../support/faults.c"], check=True)
    with patch.dict(os.environ, LD_PRELOAD=str(library), SLOW_DISK_FLAG=str(flag)):
        yield flag


def lose_unsynced(west: Site) -> None:
    """Without this file, the next start assumes a power cut, as it does on another machine."""
    (west.dir / "jetstream/boot").unlink()


def description(nuid: str, chunks: int) -> str:
    return json.dumps({"name": "report", "bucket": "files", "nuid": nuid, "chunks": chunks})


def write_buckets(shop: Client) -> None:
    """An object has replaced a version that is not purged yet, and delete markers exceed a bucket's limit."""
    bucket = {"discard": "new", "allow_rollup_hdrs": True}
    shop.stream("OBJ_files", subjects=["$O.files.C.>", "$O.files.M.>"], **bucket)
    for nuid in ("old", "new"):
        shop.publish(f"$O.files.C.{nuid}", f"the {nuid} version")
        shop.publish("$O.files.M.report", description(nuid, 1), ROLLUP)

    markers = {"allow_msg_ttl": True, "subject_delete_marker_ttl": CENTURY_NS, "max_msgs_per_subject": 1}
    shop.stream("KV_full", subjects=["$KV.full.>"], max_bytes=250, **markers, **bucket)
    for key in "abc":
        shop.publish(f"$KV.full.{key}", "", {"Nats-TTL": "1s"})
    wait_until(lambda: shop.api("STREAM.INFO.KV_full")["state"]["last_seq"] == 6)


def write_removals(west: Site, shop: Client) -> int:
    """Returns a time at which PRUNED has lost some of the messages in a backup. RESTORED ends in a gap."""
    for stream in ("PRUNED", "RESTORED"):
        shop.stream(stream)
        for number in range(1, 8):
            shop.publish(stream, f"message {number}")
    backup(west, "create")
    shop.api("STREAM.PURGE.PRUNED", seq=3)
    shop.api("STREAM.MSG.DELETE.PRUNED", seq=5, no_erase=True)
    until = int(time.time()) + 1
    time.sleep(2)
    shop.api("STREAM.MSG.DELETE.PRUNED", seq=6, no_erase=True)

    shop.publish("RESTORED", "not in the backup")
    place = ("--from", str(west.dir / "backups"), "--key-file", "key")
    west.command("shop", "backup", "restore", *place, "--stream", "RESTORED", "--overwrite", "--yes")
    return until


def write_watcher(west: Site, origin: Client) -> None:
    """A consumer without a durable name moves to the standby."""
    origin.stream("WATCHED")
    config = {"name": "watcher", "ack_policy": "explicit", "inactive_threshold": CENTURY_NS}
    origin.api("CONSUMER.CREATE.WATCHED.watcher", stream_name="WATCHED", config=config)
    for number in range(2):
        origin.publish("WATCHED", f"message {number}")
    origin.request(origin.pull("WATCHED", "watcher"), "+ACK")
    site_command(west, "protect", "east", "WATCHED")


def write_trigger(west: Site) -> None:
    """No event passes its filter, so it never connects."""
    aws = {"service": "lambda", "region": "r", "credentials": "billing"}
    trigger = {"sink": "http://127.0.0.1:1", "filters": [{"exact": {"type": "none"}}], "auth": {"aws": aws}}
    west.http("PUT", TRIGGER, trigger)


def record_work(shop: Recorder) -> None:
    for nuid in ("new", "old"):
        shop.write("$JS.API.STREAM.PURGE.OBJ_files", json.dumps({"filter": f"$O.files.C.{nuid}"}))
    shop.write("$O.files.M.report", description("missing", 1), ROLLUP)
    for stream in ("EARLY", "RESTORED"):
        shop.write(stream, "after the gap")
    shop.pull("WATCHED", "watcher")


def record_store(west: Site, until: int, parts: Parts) -> None:
    with west.running(kill=True) as (shop, _):
        opened = Recorder(shop, parts["opened"])
        for stream in (*ADDED, "EARLY"):
            # The gap at the end of EARLY has the time of the start.
            opened.read(f"STREAM.INFO.{stream}", '{"subjects_filter": ">"}', (*TRANSIENT, "last_ts"))
            record_stream(opened, stream)
        answer = stable(json.loads(west.http("GET", TRIGGER, None)), VOLATILE | {"status"})
        parts["resources"].append({"path": TRIGGER, "answer": answer})

        site_command(west, "promote", "east", "WATCHED")
        record_work(Recorder(shop, parts["extended"]))
        moment = f"{datetime.fromtimestamp(until, UTC):%Y-%m-%dT%H:%M:%SZ}"
        backup(west, "restore", "--until", moment, "--stream", "PRUNED", "--overwrite", "--yes")
        for sequence in range(1, 8):
            Recorder(shop, parts["rewound"]).get("PRUNED", seq=sequence)


def record_stream(shop: Recorder, stream: str) -> None:
    """Unlike sixth.py, this allows a gap at the end."""
    sequence = 0
    for _ in range(shop.client.api(f"STREAM.INFO.{stream}")["state"]["messages"]):
        request = json.dumps({"seq": sequence + 1, "next_by_subj": ">"})
        sequence = shop.read(f"STREAM.MSG.GET.{stream}", request)["message"]["seq"]


def record_backup(west: Site, steps: list[Any]) -> None:
    """Continues on the store that sixth.py has restored."""
    with west.running(kill=True) as (shop, _):
        restored = Recorder(shop, steps)
        for stream in (*ADDED, "EARLY"):
            record_stream(restored, stream)
        record_work(restored)


def main(binary: Path, work: Path) -> None:
    east, west = create_sites(binary, work)
    acks, packet_id = third.write(east, west)
    transactions, member = fourth.write(east, west)
    with east.running(kill=True) as (origin, _):
        with west.running(kill=True) as (shop, _):
            shop.stream("EARLY", metadata={"levee.fsync": "background"})
            for number in range(3):
                shop.publish("EARLY", f"before the first gap {number}")
        lose_unsynced(west)
        with west.running(kill=False) as (shop, _):
            fifth.write_checkpointed(east, west, shop, origin)
            sixth.write_gaps(west, shop, origin)
            sixth.write_options(shop)
            sixth.write_resources(west, shop)
            write_buckets(shop)
            write_watcher(west, origin)
            write_trigger(west)
            until = write_removals(west, shop)
            sixth.write_site_records(east, west)
        with slow_disk(work) as flag, west.running(kill=True) as (shop, _):
            fifth.write_logged(west, shop)
            # Each step of the sweep waits for a sync, so it outlasts the remaining requests.
            flag.write_text("50")
            sixth.write_logged(west, shop)
            shop.publish("EARLY", "before the second gap")
        lose_unsynced(west)
    archive(ARCHIVE, *(west.dir / name for name in ("jetstream", "tier", "backups")))
    numbers = {"packet_id": packet_id, "written_at": int(time.time()) + 1, "until": until}
    streams = fifth.inspect(west)
    fifth.check_logs(streams, WAITING=1, CHORES=1, EARLY=1)
    sixth.check_sweep(streams["SWEPT"])

    parts = fifth.record(west, ARCHIVE, acks, transactions, member)
    sixth.record_backup(west, parts["restored"])
    record_backup(west, parts["restored"])
    west.unpack(ARCHIVE)
    sixth.record_store(west, parts)
    west.unpack(ARCHIVE)
    record_store(west, until, parts)
    third.save("seventh.json", numbers, parts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
