"""Writes fourth.tar.gz and fourth.json with the fourth release.

Usage: python3 fourth.py PATH_TO_LEVEE

The checked-in files come from commit 45c4bc61 and must not be regenerated with a later build.
The store has the contents of third.py at feature level 4, and what that level added.
The archive also has the store's object store, and three backups of the account SHOP.
"""

import shutil
import struct
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import second
import third
from make import CHECKPOINT_S, Client, Recorder, archive, frame
from second import text, wait_until
from third import FETCH, OFFSET_FETCH, PRODUCE, Kafka, Site

# The streams of SHOP that third.py does not write, apart from the large READINGS.
ADDED = ("pay~0", "pay~1", "trips~0", "trips~1", "visits~0", "visits~1", "visits~2", "SEEN", "REPLACED")
TOPIC, PARTITIONS, GROUP, LARGE_GROUP = "pay", (0, 1), "billing", "large"
JOIN_GROUP, HEARTBEAT, SYNC_GROUP = 11, 12, 14
INIT_PRODUCER_ID, ADD_PARTITIONS, ADD_OFFSETS, END_TXN, TXN_OFFSET_COMMIT = 22, 24, 25, 26, 28
TRANSACTIONAL = 0x10
# The longest that a server grants a transaction by default.
TIMEOUT_MS = 900_000
ONE, NO_ERROR = struct.pack(">i", 1), b"\0\0"

Parts = dict[str, list[Any]]


class Transaction:
    """Writes a record to each partition of the topic, and commits an offset of the group."""

    def __init__(self, kafka: Kafka, name: str, offset: int) -> None:
        response = kafka.call(INIT_PRODUCER_ID, 1, text(name) + TIMEOUT_MS.to_bytes(4))
        self.name, self.producer = text(name), response[10:]
        own = self.name + self.producer
        succeeded(kafka.call(ADD_PARTITIONS, 1, own + of_partitions(b"")))
        self.produce(kafka, 0)
        succeeded(kafka.call(ADD_OFFSETS, 1, own + text(GROUP)))
        offsets = of_partitions(offset.to_bytes(8) + self.name)
        succeeded(kafka.call(TXN_OFFSET_COMMIT, 1, self.name + text(GROUP) + self.producer + offsets))

    def produce(self, kafka: Kafka, sequence: int) -> None:
        records = sized(third.batch(sequence, struct.unpack(">qh", self.producer), TRANSACTIONAL))
        for partition in PARTITIONS:
            data = of_partitions(records, (partition,))
            kafka.call(PRODUCE, 7, self.name + struct.pack(">hi", -1, 20_000) + data)

    def end(self, kafka: Kafka, commit: bool) -> bytes:
        return kafka.call(END_TXN, 1, self.name + self.producer + bytes([commit]))


def succeeded(response: bytes) -> None:
    if not response.endswith(NO_ERROR):
        raise RuntimeError(response)


def sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def of_partitions(fields: bytes, partitions: tuple[int, ...] = PARTITIONS) -> bytes:
    each = b"".join(index.to_bytes(4) + fields for index in partitions)
    return ONE + text(TOPIC) + len(partitions).to_bytes(4) + each


def read_topic(kafka: Kafka) -> None:
    """Reads the group's offsets, and the records at both isolation levels."""
    kafka.call(OFFSET_FETCH, 5, text(GROUP) + of_partitions(b""))
    for isolation in (0, 1):
        for partition in PARTITIONS:
            limits = struct.pack(">iiiibii", -1, 0, 0, 1 << 20, isolation, 0, -1)
            start = of_partitions(struct.pack(">iqqi", -1, 0, -1, 1 << 20), (partition,))
            kafka.call(FETCH, 11, limits + start + bytes(4) + text(""))


def coordinator(west: Site, steps: list[Any]) -> Kafka:
    wait_until(lambda: b"a note" in Kafka(west, []).committed())
    return Kafka(west, steps)


def join_large_group(kafka: Kafka) -> bytes:
    """Its membership is stored compressed. Returns the group, the generation and the member's id."""
    protocols = text("custom") + ONE + text("plain") + sized(bytes(100_000))
    timeouts = struct.pack(">ii", TIMEOUT_MS, 1000)
    response = kafka.call(JOIN_GROUP, 2, text(LARGE_GROUP) + timeouts + text("") + protocols)
    generation, rest = response[10:14], response[14:].removeprefix(text("plain"))
    leader = rest[: 2 + int.from_bytes(rest[:2])]
    member = text(LARGE_GROUP) + generation + leader
    kafka.call(SYNC_GROUP, 1, member + ONE + leader + sized(b"an assignment"))
    succeeded(kafka.call(HEARTBEAT, 1, member))
    return member


def set_partitions(client: Client, verb: str, name: str, count: int) -> None:
    metadata = {"levee.partitions": str(count), "levee.key": "token:2"}
    client.api(f"STREAM.{verb}.{name}", name=name, subjects=[f"{name}.>"], metadata=metadata)


def backup(west: Site, verb: str, *flags: str) -> None:
    place = ["--to" if verb == "create" else "--from", str(west.dir / "backups"), "--key-file", "key"]
    if "--overwrite" in flags:
        flags += ("--yes", *west.overwrite_flags)
    west.command("shop", "backup", verb, *place, "--no-resources", *flags)


def move_trips(site: Site, verb: str, other: str) -> None:
    site.command("shop", "site", verb, "--from", other, "--stream", "trips", "--yes")


def create_streams(shop: Client, origin: Client) -> None:
    set_partitions(shop, "CREATE", TOPIC, 2)
    shop.consumer(TOPIC, "all")
    for client, name in ((shop, "visits"), (origin, "trips")):
        set_partitions(client, "CREATE", name, 2)
        client.consumer(name, "all")
    shop.stream("SEEN", sources=[{"name": "visits"}])
    shop.stream("REPLACED", subjects=["replaced"])
    shop.publish("replaced", "in the backup")


def write_readings(west: Site, shop: Client) -> None:
    """Enough messages for subject spans, and enough pending ones for a ledger with progress rows."""
    shop.stream("READINGS", subjects=["readings.>"])
    subjects = ("readings.rare" if number % 500 == 7 else "readings.busy" for number in range(2100))
    shop.socket.sendall(b"".join(frame(subject, "", "") for subject in subjects))
    shop.publish("readings.busy")
    shop.consumer("READINGS", "slow", max_ack_pending=-1)
    reader, pull = Client(west.port, "shop"), frame("$JS.API.CONSUMER.MSG.NEXT.READINGS.slow", "sink", "2000")
    reader.socket.sendall(b"SUB sink 2\r\n" + pull)
    wait_until(lambda: shop.api("CONSUMER.INFO.READINGS.slow")["num_ack_pending"] == 2000)


def write_round(west: Site, shop: Client, origin: Client, number: int) -> Transaction:
    """Returns the transaction that stays open."""
    for client, name in ((shop, "visits"), (origin, "trips")):
        for key in "abcdef":
            client.publish(f"{name}.{key}", f"round {number}")
        client.request(client.pull(name, "all"), "+ACK")
        client.pull(name, "all")
    # The first checkpoint after a start rewrites the ledger.
    for _ in range(3):
        shop.request(shop.pull("READINGS", "slow"), "+ACK")
        time.sleep(3 * CHECKPOINT_S)
    kafka = coordinator(west, [])
    succeeded(Transaction(kafka, f"committed {number}", 10 + number).end(kafka, commit=True))
    succeeded(Transaction(kafka, f"aborted {number}", 20 + number).end(kafka, commit=False))
    return Transaction(kafka, f"open {number}", 30 + number)


def write(east: Site, west: Site) -> tuple[list[Transaction], bytes]:
    """Returns the open transactions, and what join_large_group returns."""
    with east.running(kill=True) as (origin, _):
        with west.running(kill=False) as (shop, _):
            create_streams(shop, origin)
            write_readings(west, shop)
            move_trips(west, "protect", "east")
            first = write_round(west, shop, origin, 0)
            backup(west, "create")
        # The restart moves everything so far into table files, and the rest stays in the write-ahead log.
        with west.running(kill=True) as (shop, _):
            move_trips(west, "switchover", "east")
            move_trips(east, "switchover", "west")
            shop.publish("replaced", "not in the backup")
            backup(west, "restore", "--stream", "REPLACED", "--overwrite", "--yes")
            set_partitions(shop, "UPDATE", "visits", 3)
            member = join_large_group(coordinator(west, []))
            last = write_round(west, shop, origin, 1)
            backup(west, "create")
            # Entries that probably no checkpoint covers.
            kafka = Kafka(west, [])
            last.produce(kafka, 1)
            succeeded(Transaction(kafka, "aborted last", 40).end(kafka, commit=False))
    return [first, last], member


def record_readings(shop: Recorder) -> None:
    shop.read("CONSUMER.INFO.READINGS.slow", ignore=("created",))
    for sequence in range(1, 2100, 500):
        shop.get("READINGS", seq=sequence, next_by_subj="readings.rare")


def record_store(west: Site, transactions: list[Transaction], member: bytes, parts: Parts) -> None:
    with west.running(kill=True) as (shop, _):
        opened = Recorder(shop, parts["opened"])
        second.record_streams(opened, ADDED)
        for stream in (TOPIC, "visits"):
            opened.read(f"STREAM.INFO.{stream}")
            opened.read(f"CONSUMER.INFO.{stream}.all")
        record_readings(opened)
        reader = coordinator(west, parts["kafka_reads"])
        read_topic(reader)
        reader.call(SYNC_GROUP, 1, member + bytes(4))

        producer, (first, last) = Kafka(west, parts["kafka_writes"]), transactions
        # A repeated batch, and the next one.
        for sequence in (0, 1):
            first.produce(producer, sequence)
        succeeded(first.end(producer, commit=True))
        succeeded(last.end(producer, commit=False))
        read_topic(Kafka(west, parts["kafka_ended"]))

        move_trips(west, "promote", "east")
        continued = Recorder(shop, parts["continued"])
        for stream in ("trips", "visits"):
            for key in "abcdef":
                continued.write(f"{stream}.{key}", "after the upgrade")
        for stream in (TOPIC, "trips", "visits"):
            continued.pull(f"{stream}~0", "all")
            continued.read(f"CONSUMER.INFO.{stream}.all", ignore=("created",))
        continued.pull("READINGS", "slow")
        continued.read("STREAM.INFO.SEEN", ignore=("last_ts", "bytes"))


def record_aborts(west: Site, transactions: list[Transaction], steps: list[Any]) -> None:
    """What readers must see once the open transactions have timed out."""
    with west.running(kill=True):
        for transaction in transactions:
            succeeded(transaction.end(coordinator(west, []), commit=False))
        read_topic(Kafka(west, steps))


def record_backup(west: Site, transactions: list[Transaction], parts: Parts) -> None:
    for name in ("jetstream", "tier"):
        shutil.rmtree(west.dir / name)
    (west.dir / "tier").mkdir()
    with west.running(kill=True) as (shop, _):
        backup(west, "restore", "--promote", "--yes")
        restored = Recorder(shop, parts["restored"])
        for stream in third.ADDED + ADDED:
            for sequence in range(1, shop.api(f"STREAM.INFO.{stream}")["state"]["last_seq"] + 1):
                restored.get(stream, seq=sequence)
        for stream in (TOPIC, "trips", "visits"):
            restored.read(f"CONSUMER.INFO.{stream}.all", ignore=("created",))
        record_readings(restored)
        kafka = coordinator(west, parts["kafka_restored"])
        # Its producer is fenced.
        transactions[0].end(kafka, commit=True)
        read_topic(kafka)


def record(west: Site, stored: str, transactions: list[Transaction], member: bytes, parts: Parts) -> None:
    west.unpack(stored)
    record_store(west, transactions, member, parts)
    west.unpack(stored)
    record_aborts(west, transactions, parts["kafka_aborted"])
    record_backup(west, transactions, parts)


def create_sites(binary: Path, work: Path) -> tuple[Site, Site]:
    east, west = Site(binary, work, "east"), Site(binary, work, "west")
    for site, other in ((east, west), (west, east)):
        site.configure(other)
        config = site.dir / "server.conf"
        config.write_text(config.read_text().replace("[BANK]", "[BANK, SHOP]"))
    (west.dir / "key").write_text(third.BACKUP_KEY)
    return east, west


def main(binary: Path, work: Path) -> None:
    east, west = create_sites(binary, work)
    acks, packet_id = third.write(east, west)
    transactions, member = write(east, west)
    archive("fourth.tar.gz", *(west.dir / name for name in ("jetstream", "tier", "backups")))
    numbers = {"packet_id": packet_id, "written_at": int(time.time()) + 1}

    parts: Parts = defaultdict(list)
    west.unpack("fourth.tar.gz")
    third.record_store(west, acks, parts)
    record(west, "fourth.tar.gz", transactions, member, parts)
    third.save("fourth.json", numbers, parts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
