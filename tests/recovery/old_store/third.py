"""Writes third.tar.gz and third.json with the third release.

Usage: python3 third.py PATH_TO_LEVEE

The checked-in files come from commit d180bf75 and must not be regenerated with a later build.
The store has the contents of second.py at feature level 3, and what that level added.
The archive also has the store's object store, and a backup of the account SHOP.
"""

import json
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import second
from make import CENTURY_NS, CHECKPOINT_S, HERE, Client, Recorder, archive, large
from second import HOOK_SECRET, Device, text, wait_until

# third.rs has the same key.
BACKUP_KEY = "the key of the backup in the test fixture"
# The streams of SHOP that second.py does not write. The topic has two partitions.
ADDED = ("S2", "ZSTD", "ARCHIVE", "ORDERS", "AUDIT", "sales~0", "sales~1")
TOPIC, GROUP = "sales", "reports"
PRODUCE, FETCH, OFFSET_COMMIT, OFFSET_FETCH, FIND_COORDINATOR = 0, 1, 8, 9, 10
NULL_TEXT = b"\xff\xff"


class Site(second.Site):
    """Adds the Kafka port."""

    # Further flags for a restore that overwrites a stream.
    overwrite_flags: tuple[str, ...] = ()

    def configure(self, other: second.Site) -> None:
        super().configure(other)
        self.kafka = second.free_port()
        config = self.dir / "server.conf"
        block = f'levee {{\nkafka {{ listen: "127.0.0.1:{self.kafka}" }}'
        config.write_text(config.read_text().replace("levee {", block))

    def command(self, user: str, *arguments: str) -> None:
        server = ["--no-context", "--server", f"nats://{user}:{user}@127.0.0.1:{self.port}"]
        subprocess.run([self.binary, *arguments, *server], cwd=self.dir, check=True)

    def unpack(self, stored: str) -> None:
        for name in ("jetstream", "tier", "backups"):
            shutil.rmtree(self.dir / name)
        subprocess.run(["tar", "-xmzf", HERE / stored, "-C", self.dir], check=True)


class Kafka:
    """Sends requests about the topic's first partition, and records the frames."""

    def __init__(self, site: Site, steps: list[Any]) -> None:
        self.socket = socket.create_connection(("127.0.0.1", site.kafka), timeout=20)
        self.reader = self.socket.makefile("rb")
        self.steps = steps

    def call(self, key: int, version: int, body: bytes) -> bytes:
        request = struct.pack(">hhi", key, version, 1) + NULL_TEXT + body
        self.socket.sendall(len(request).to_bytes(4) + request)
        response = self.reader.read(int.from_bytes(self.reader.read(4)))
        self.steps.append({"request": list(request), "response": list(response)})
        return response

    def produce(self, sequence: int) -> None:
        records = batch(sequence)
        partition = len(records).to_bytes(4) + records
        self.call(PRODUCE, 8, NULL_TEXT + struct.pack(">hi", -1, 20_000) + of_partition(partition))

    def fetch(self) -> None:
        limits = struct.pack(">iiiibii", -1, 0, 0, 1 << 20, 0, 0, -1)
        partition = struct.pack(">iqqi", -1, 0, -1, 1 << 20)
        self.call(FETCH, 11, limits + of_partition(partition) + bytes(4) + text(""))

    def commit(self, offset: int) -> bool:
        self.call(FIND_COORDINATOR, 2, text(GROUP) + b"\0")
        member = text(GROUP) + struct.pack(">i", -1) + text("") + NULL_TEXT
        partition = struct.pack(">qi", offset, -1) + text("a note")
        return self.call(OFFSET_COMMIT, 7, member + of_partition(partition)).endswith(b"\0\0")

    def committed(self) -> bytes:
        return self.call(OFFSET_FETCH, 5, text(GROUP) + of_partition(b""))


def of_partition(fields: bytes) -> bytes:
    return struct.pack(">i", 1) + text(TOPIC) + struct.pack(">ii", 1, 0) + fields


def batch(sequence: int, producer: tuple[int, int] = (7, 0), attributes: int = 0) -> bytes:
    """One record with a key and a header. `producer` is an id and an epoch."""

    def sized(data: bytes) -> bytes:
        return bytes([2 * len(data)]) + data

    header = sized(b"till") + sized(b"2")
    record = sized(bytes(3) + sized(b"key") + sized(f"sale {sequence}".encode()) + b"\2" + header)
    covered = struct.pack(">hiqqqhii", attributes, 0, 1000, 1000, *producer, sequence, 1) + record
    return struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, crc32c(covered)) + covered


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def create_streams(shop: Client) -> None:
    shop.stream("S2", subjects=["s2"], compression="s2")
    shop.stream("ZSTD", subjects=["zstd"], metadata={"levee.compression": "zstd"})
    tiered = {"levee.local_retention": "1s", "levee.compression": "zstd"}
    shop.stream("ARCHIVE", sources=[{"name": "S2"}], metadata=tiered)
    shop.stream("AUDIT", subjects=["audit.>"], duplicate_window=CENTURY_NS)
    shop.stream(
        "ORDERS",
        subjects=["orders.>"],
        republish={"src": "orders.>", "dest": "audit.>"},
        metadata={"levee.republish": "confirmed"},
    )
    shop.consumer("ORDERS", "overlap", filter_subjects=["orders.eu.*", "orders.*.paid"])
    shop.stream(TOPIC, subjects=["sales.>"], metadata={"levee.partitions": "2", "levee.key": "token:2"})


def write_round(west: Site, shop: Client, number: int) -> None:
    for subject in ("s2", "zstd"):
        shop.publish(subject, large(f"{subject} {number}", 3000))
    for subject in ("orders.eu.paid", "orders.us.paid", "orders.us.new"):
        shop.publish(subject, f"order {number}")
    shop.request(shop.pull("ORDERS", "overlap"), "+ACK")
    kafka = Kafka(west, [])
    kafka.produce(number)
    for till in "abcd":
        shop.publish(f"sales.{till}", f"round {number}")
    wait_until(lambda: kafka.commit(number + 1))
    wait_until(lambda: shop.api("STREAM.INFO.ARCHIVE")["tier"]["last_seq"] == number + 1)


def write_filter_changes(west: Site) -> None:
    """A SUBSCRIBE that follows another at once is stored as a change of the session."""
    panel = Device(west, "panel")
    for number, room in enumerate(("hall", "kitchen", "garden"), 1):
        panel.exchange(0x82, number.to_bytes(2) + text(f"light/{room}") + b"\1")


def write(east: Site, west: Site) -> tuple[list[str], int]:
    """Returns what second.py's write_origins and write_sessions return."""
    with east.running(kill=True) as (_, origin):
        acks = second.write_origins(origin)
        with west.running(kill=False) as (shop, _):
            west.site_command("protect")
            # The bucket gets a history of epochs.
            for site, other in ((west, east), (east, west)):
                site.command(
                    "bank", "site", "switchover", "--from", other.name, "--stream", "KV_rates", "--yes"
                )
            second.write_tiered(shop)
            second.write_resources(west, shop)
            west.http("PUT", "/v1/hooks/code", {"bus": "shop", "dialect": "gitlab", "secrets": [HOOK_SECRET]})
            create_streams(shop)
            write_round(west, shop, 0)
        # The restart moves everything so far into table files, and the rest stays in the write-ahead log.
        with west.running(kill=True) as (shop, bank):
            origin.request(acks[2], "+ACK")
            origin.publish("$KV.rates.yen", "the newest rate")
            wait_until(lambda: bank.api("STREAM.INFO.KV_rates")["state"]["last_seq"] == 4)
            write_round(west, shop, 1)
            west.command(
                "shop",
                "backup",
                "create",
                "--to",
                str(west.dir / "backups"),
                "--key-file",
                "key",
                "--no-resources",
            )
            packet_id = second.write_sessions(west)
            write_filter_changes(west)
            time.sleep(3 * CHECKPOINT_S)
    return acks, packet_id


def record_store(west: Site, acks: list[str], parts: dict[str, list[Any]]) -> None:
    with west.running(kill=True) as (shop, bank):
        older = ("HISTORY", "BUS_shop", "BILLED", "$MQTT_messages", "$MQTT_retained")
        second.record_streams(Recorder(shop, parts["opened"]), older + ADDED)
        second.record_streams(Recorder(bank, parts["opened"]), ("LEDGER", "KV_rates"))
        wait_until(lambda: b"a note" in Kafka(west, []).committed())
        reader, producer = Kafka(west, parts["kafka_reads"]), Kafka(west, parts["kafka_writes"])
        reader.committed()
        reader.fetch()
        # A repeated batch, one after a gap, and the next one.
        for sequence in (1, 3, 2):
            producer.produce(sequence)

        west.site_command("promote")
        promoted = Recorder(shop, parts["promoted"])
        second.record_promoted(promoted, Recorder(bank, parts["promoted"]), acks)
        promoted.pull("ORDERS", "overlap")
        for subject in ("s2", "zstd", "orders.eu.new", "sales.a", "sales.d"):
            promoted.write(subject, "after the upgrade")
        # The headers of a republished copy have its time too.
        promoted.get("AUDIT", ("time", "hdrs"), last_by_subj="audit.eu.new")
        promoted.get("ARCHIVE", ("time",), seq=3)


def record_backup(west: Site, steps: list[Any]) -> None:
    shutil.rmtree(west.dir / "jetstream")
    shutil.rmtree(west.dir / "tier")
    (west.dir / "tier").mkdir()
    with west.running(kill=True) as (shop, _):
        west.command("shop", "backup", "restore", "--from", str(west.dir / "backups"), "--key-file", "key")
        for stream in ADDED:
            for sequence in range(1, shop.api(f"STREAM.INFO.{stream}")["state"]["last_seq"] + 1):
                Recorder(shop, steps).get(stream, seq=sequence)


def save(file: str, numbers: dict[str, int], parts: dict[str, list[Any]]) -> None:
    """Writes one step on each line."""
    lists = {name: ",\n".join(json.dumps(step) for step in steps) for name, steps in parts.items()}
    fields = [f'"{name}": {number}' for name, number in numbers.items()]
    fields += [f'"{name}": [\n{steps}\n]' for name, steps in lists.items()]
    (HERE / file).write_text("{" + ",\n".join(fields) + "}\n")


def main(binary: Path, work: Path) -> None:
    east, west = Site(binary, work, "east"), Site(binary, work, "west")
    east.configure(west)
    west.configure(east)
    (west.dir / "key").write_text(BACKUP_KEY)
    acks, packet_id = write(east, west)
    archive("third.tar.gz", *(west.dir / name for name in ("jetstream", "tier", "backups")))

    west.unpack("third.tar.gz")
    names = ("opened", "kafka_reads", "kafka_writes", "promoted", "restored")
    parts: dict[str, list[Any]] = {name: [] for name in names}
    record_store(west, acks, parts)
    record_backup(west, parts["restored"])
    save("third.json", {"packet_id": packet_id}, parts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
