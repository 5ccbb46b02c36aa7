"""Writes second.tar.gz and second.json with the second release.

Usage: python3 second.py PATH_TO_LEVEE

The checked-in files come from commit 5e52818 and must not be regenerated with a later build.
The store is that of site west. It is encrypted, and the archive also has its object store.
Needs Linux and `unshare`, as make.py does.
"""

import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from make import CENTURY_NS, CHECKPOINT_S, HERE, Client, Recorder, archive, large

# second.rs has the same two secrets.
STORE_KEY = "the key of the test fixture"
HOOK_SECRET = "the secret of the hook"
# A standby's view of its origin, which is gone when the test runs, and what the tier has done since the start.
TRANSIENT = ("error", "lag", "local_bytes", "upload_lag_bytes")


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def wait_until(condition: Callable[[], Any], pause: float = 0.1) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError("a condition did not hold within 30 s")
        time.sleep(pause)


class Site:
    """A site of one server."""

    def __init__(self, binary: Path, work: Path, name: str) -> None:
        self.binary, self.name, self.dir = binary, name, work / name
        self.port, self.gateway, self.mqtt = free_port(), free_port(), free_port()
        self.link = free_port(socket.SOCK_DGRAM)
        (self.dir / "tier").mkdir(parents=True)
        certs = ["certs", "--dir", "certs", "--site", name, "--server", "n1"]
        subprocess.run([binary, *certs], cwd=work, check=True, capture_output=True)

    def configure(self, other: "Site") -> None:
        pem = f"../certs/{self.name}/n1"
        (self.dir / "server.conf").write_text(f"""
            server_name: n1
            listen: "127.0.0.1:{self.port}"
            jetstream {{
              store_dir: ".", max_mem: 512MB, max_file: 20GB, domain: {self.name}, key: "{STORE_KEY}"
            }}
            mqtt {{ listen: "127.0.0.1:{self.mqtt}" }}
            levee {{
              event_gateway {{ listen: "127.0.0.1:{self.gateway}" }}
              tiering {{ url: "file://{self.dir}/tier" }}
              links {{
                listen: "127.0.0.1:{self.link}"
                tls {{ cert_file: "{pem}.pem", key_file: "{pem}.key", ca_file: "../certs/ca.pem" }}
                remotes: [{{ site: {other.name}, urls: ["quic://127.0.0.1:{other.link}"], accounts: [BANK] }}]
              }}
            }}
            {(HERE / "accounts.conf").read_text()}""")

    @contextmanager
    def running(self, kill: bool) -> Iterator[tuple[Client, Client]]:
        """Runs the server and yields a client of each account."""
        script = 'hostname fixture && exec "$0" serve -c server.conf -l server.log'
        command = ["unshare", "--map-root-user", "--uts", "sh", "-c", script, str(self.binary)]
        log = self.dir / "server.log"
        log.write_text("")
        self.process = process = subprocess.Popen(command, cwd=self.dir)
        try:
            wait_until(lambda: "Server is ready" in log.read_text())
            # Lets the server elect itself and connect its link.
            time.sleep(3)
            yield Client(self.port, "shop"), Client(self.port, "bank")
        finally:
            if kill:
                process.kill()
            else:
                process.terminate()
            process.wait()

    def site_command(self, command: str) -> None:
        server = ["--no-context", "--server", f"nats://bank:bank@127.0.0.1:{self.port}"]
        subprocess.run(
            [self.binary, "site", command, "--from", "east", "--all", "--yes", *server], check=True
        )

    def http(self, method: str, path: str, body: Any, content_type: str = "application/json") -> bytes:
        url, headers = f"http://127.0.0.1:{self.gateway}{path}", {"Content-Type": content_type}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return bytes(response.read())

    def send_event(self, number: int) -> None:
        event = {"specversion": "1.0", "type": "sale", "source": "/till", "id": str(number)}
        self.http(
            "POST", "/v1/buses/shop", {**event, "data": {"total": number}}, "application/cloudevents+json"
        )


class Device:
    """An MQTT 3.1.1 client with a persistent session, whose packets have less than 128 bytes."""

    def __init__(self, site: Site, client_id: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", site.mqtt), timeout=20)
        self.reader = self.socket.makefile("rb")
        self.exchange(0x10, text("MQTT") + bytes([4, 0, 0, 0]) + text(client_id))

    def exchange(self, kind: int, body: bytes) -> bytes:
        self.socket.sendall(bytes([kind, len(body)]) + body)
        return self.read()

    def read(self) -> bytes:
        return self.reader.read(self.reader.read(2)[1])

    def publish(self, topic: str, payload: str, qos: int, packet_id: int, retain: bool = False) -> None:
        self.exchange(0x30 | qos << 1 | retain, text(topic) + packet_id.to_bytes(2) + payload.encode())

    def close(self) -> None:
        self.socket.shutdown(socket.SHUT_RDWR)


def text(value: str) -> bytes:
    return len(value).to_bytes(2) + value.encode()


def write_origins(bank: Client) -> list[str]:
    """Returns the ack subjects of the deliveries."""
    bank.stream("LEDGER", subjects=["ledger.>"], duplicate_window=CENTURY_NS)
    for number in range(1, 9):
        bank.publish(f"ledger.{number % 2}", f"entry {number}", {"Nats-Msg-Id": f"entry-{number}"})
    bank.consumer("LEDGER", "audit")
    acks = [bank.pull("LEDGER", "audit") for _ in range(4)]
    bank.request(acks[0], "+ACK")
    bank.consumer("LEDGER", "odd", filter_subject="ledger.1")
    bank.request(bank.pull("LEDGER", "odd"), "+ACK")
    bank.api("STREAM.MSG.DELETE.LEDGER", seq=6, no_erase=True)
    bank.stream(
        "KV_rates", subjects=["$KV.rates.>"], max_msgs_per_subject=1, discard="new", allow_direct=True
    )
    for key in ("euro", "yen", "euro"):
        bank.publish(f"$KV.rates.{key}", f"a rate of the {key}")
    return acks


def write_tiered(shop: Client) -> None:
    shop.stream("HISTORY", subjects=["history.>"], metadata={"levee.local_retention": "1s"})
    for number in range(1, 7):
        shop.publish(f"history.{number % 2}", large(f"tiered {number}", 2000))
    wait_until(lambda: shop.api("STREAM.INFO.HISTORY")["tier"]["last_seq"] == 6)
    shop.api("STREAM.MSG.DELETE.HISTORY", seq=2, no_erase=True)
    shop.consumer("HISTORY", "reader")
    # Later messages stay local.
    shop.api(
        "STREAM.UPDATE.HISTORY",
        name="HISTORY",
        subjects=["history.>"],
        metadata={"levee.local_retention": "1GB"},
    )
    shop.publish("history.local", "not tiered")


def write_resources(west: Site, shop: Client) -> None:
    shop.stream("BILLED", subjects=["billed"])
    west.http("PUT", "/v1/buses/shop", {"schema_mode": "enforce"})
    west.http("PUT", "/v1/buses/shop/types/sale", {"schema": {"type": "object", "required": ["total"]}})
    trigger = {"filters": [{"exact": {"type": "sale"}}], "sink": "subject:billed"}
    west.http("PUT", "/v1/buses/shop/triggers/billing", trigger)
    west.http("PUT", "/v1/hooks/provider", {"bus": "shop", "dialect": "bearer", "secrets": [HOOK_SECRET]})
    for number in (1, 2):
        west.send_event(number)
    wait_until(lambda: shop.api("STREAM.INFO.BILLED")["state"]["messages"] == 2)


def write_sessions(west: Site) -> int:
    """Returns the packet id of the message that the subscriber has not acknowledged."""
    display, meter = Device(west, "display"), Device(west, "meter")
    display.exchange(0x82, b"\0\1" + text("meter/#") + b"\2")
    meter.publish("status", "retained", qos=1, packet_id=1, retain=True)
    meter.publish("meter/a", "in flight", qos=2, packet_id=2)
    meter.exchange(0x62, b"\0\2")
    packet_id = int.from_bytes(display.read().removeprefix(text("meter/a"))[:2])
    display.close()
    time.sleep(1)
    meter.publish("meter/a", "queued", qos=1, packet_id=3)
    meter.publish("meter/a", "not released", qos=2, packet_id=4)
    return packet_id


def record_streams(account: Recorder, streams: tuple[str, ...]) -> None:
    for stream in streams:
        details = json.dumps({"deleted_details": True, "subjects_filter": ">"})
        state = account.read(f"STREAM.INFO.{stream}", details, TRANSIENT)["state"]
        for sequence in range(1, state["last_seq"] + 1):
            account.get(stream, seq=sequence)
        for consumer in account.read(f"CONSUMER.NAMES.{stream}")["consumers"] or ():
            account.read(f"CONSUMER.INFO.{stream}.{consumer}", ignore=("num_waiting",))


def record_promoted(shop: Recorder, bank: Recorder, acks: list[str]) -> None:
    bank.read("CONSUMER.NAMES.LEDGER")
    for consumer in ("audit", "odd"):
        bank.read(f"CONSUMER.INFO.LEDGER.{consumer}", ignore=("created",))
    bank.pull("LEDGER", "odd")
    bank.write(acks[1], "+ACK")
    bank.read("CONSUMER.INFO.LEDGER.audit", ignore=("created",))
    for message_id in ("entry-3", "entry-6", "unseen"):
        bank.write("ledger.1", "after the promotion", {"Nats-Msg-Id": message_id})
    for revision in ("1", "3"):
        bank.write("$KV.rates.euro", "a new rate", {"Nats-Expected-Last-Subject-Sequence": revision})
    bank.get("KV_rates", seq=3)
    for _ in range(6):
        shop.pull("HISTORY", "reader")
    shop.write("history.1", "after the upgrade")


def main(binary: Path, work: Path) -> None:
    east, west = Site(binary, work, "east"), Site(binary, work, "west")
    east.configure(west)
    west.configure(east)
    with east.running(kill=True) as (_, origin):
        acks = write_origins(origin)
        with west.running(kill=False) as (shop, _):
            west.site_command("protect")
            write_tiered(shop)
            write_resources(west, shop)
        # The restart moves everything so far into table files, and the rest stays in the write-ahead log.
        with west.running(kill=True) as (shop, bank):
            origin.request(acks[2], "+ACK")
            origin.publish("$KV.rates.yen", "the newest rate")
            wait_until(lambda: bank.api("STREAM.INFO.KV_rates")["state"]["last_seq"] == 4)
            packet_id = write_sessions(west)
            time.sleep(3 * CHECKPOINT_S)
    archive("second.tar.gz", west.dir / "jetstream", west.dir / "tier")

    shutil.rmtree(west.dir / "jetstream")
    subprocess.run(["tar", "-xzf", HERE / "second.tar.gz", "-C", west.dir], check=True)
    opened: list[Any] = []
    promoted: list[Any] = []
    with west.running(kill=True) as (shop, bank):
        record_streams(
            Recorder(shop, opened), ("HISTORY", "BUS_shop", "BILLED", "$MQTT_messages", "$MQTT_retained")
        )
        record_streams(Recorder(bank, opened), ("LEDGER", "KV_rates"))
        west.site_command("promote")
        record_promoted(Recorder(shop, promoted), Recorder(bank, promoted), acks)
    lists = [",\n".join(json.dumps(step) for step in steps) for steps in (opened, promoted)]
    answers = f'{{"packet_id": {packet_id},\n"opened": [\n{lists[0]}\n],\n"promoted": [\n{lists[1]}\n]}}\n'
    (HERE / "second.json").write_text(answers)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
