"""Writes store.tar.gz and answers.json with a released server.

Usage: python3 make.py PATH_TO_LEVEE

The checked-in files come from commit a8c9b3d and must not be regenerated with a later build.
Needs Linux and `unshare`, which hides the host name that RocksDB writes into its table files.
"""

import base64
import hashlib
import json
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SECOND = 10**9
# Anything that must still be pending when the test runs lasts this long.
CENTURY = "876000h"
CENTURY_NS = 876_000 * 3600 * SECOND
# Timers of this length are pending when the server is killed, and overdue when the test runs.
SOON_S = 15
# The server checkpoints a second after a change.
CHECKPOINT_S = 1.0
# Longer strings are recorded as a length and a checksum. old_store.rs does the same.
TEXT_MAX = 1024
# Fields that depend on the time of the request or on the process.
VOLATILE = {"ts", "cluster", "active", "last_active", "pause_remaining", "api", "time"}

Headers = dict[str, str]


@dataclass
class Message:
    subject: str
    reply: str
    header: str
    payload: str


class Client:
    """A minimal NATS client with one request in flight."""

    def __init__(self, port: int, user: str, name: str = "") -> None:
        self.user = user
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=20)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        options = {"user": user, "pass": user, "name": name, "verbose": False, "headers": True}
        # As in the client libraries. A pedantic client may not publish on a subject with a wildcard.
        options["pedantic"] = False
        self.inbox = f"inbox.{self.socket.getsockname()[1]}.{port}"
        self.socket.sendall(f"CONNECT {json.dumps(options)}\r\nSUB {self.inbox} 1\r\n".encode())

    def request(self, subject: str, payload: str = "", headers: Headers | None = None) -> Message:
        self.socket.sendall(frame(subject, self.inbox, payload, headers))
        while True:
            verb, *words = self.reader.readline().decode().split()
            if verb == "PING":
                self.socket.sendall(b"PONG\r\n")
            elif verb in ("MSG", "HMSG"):
                body = self.reader.read(int(words.pop()) + 2)[:-2].decode()
                split = int(words.pop()) if verb == "HMSG" else 0
                return Message(words[0], "".join(words[2:]), body[:split], body[split:])
            elif verb != "INFO":
                raise RuntimeError(f"{subject}: {verb} {words}")

    def publish(self, subject: str, payload: str = "", headers: Headers | None = None) -> Any:
        answer = json.loads(self.request(subject, payload, headers).payload)
        if "error" in answer:
            raise RuntimeError(f"{subject}: {answer}")
        return answer

    def api(self, subject: str, **body: Any) -> Any:
        return self.publish(f"$JS.API.{subject}", json.dumps(body) if body else "")

    def stream(self, name: str, **config: Any) -> None:
        self.api(f"STREAM.CREATE.{name}", name=name, **config)

    def consumer(self, stream: str, name: str, **config: Any) -> None:
        config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": CENTURY_NS, **config}
        self.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)

    def pull(self, stream: str, consumer: str) -> str:
        """Takes one message and returns its ack subject."""
        return self.request(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", "1").reply


def header_block(headers: Headers | None) -> str:
    lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
    return f"NATS/1.0\r\n{lines}\r\n" if lines else ""


def frame(subject: str, reply: str, payload: str, headers: Headers | None = None) -> bytes:
    block = header_block(headers)
    sizes = f"{len(block)} {len(block) + len(payload)}" if block else len(payload)
    verb = "HPUB" if block else "PUB"
    return f"{verb} {subject} {reply} {sizes}\r\n{block}{payload}\r\n".encode()


def large(label: str, size: int) -> str:
    """Text that compresses well and differs from one kilobyte to the next."""
    return "".join(f"{label} {at} ".ljust(1000, ".") for at in range(size // 1000))


@contextmanager
def server(binary: Path, work: Path, kill: bool) -> Iterator[tuple[Client, Client]]:
    """Runs the server on work/jetstream and yields a client of each account."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    (work / "server.conf").write_text(
        f'server_name: n1\nlisten: "127.0.0.1:{port}"\n'
        'jetstream { store_dir: ".", max_mem: 512MB, max_file: 20GB }\n'
        + (HERE / "accounts.conf").read_text()
    )
    script = 'hostname fixture && exec "$0" serve -c server.conf -l server.log'
    command = ["unshare", "--map-root-user", "--uts", "sh", "-c", script, str(binary)]
    log = work / "server.log"
    log.write_text("")
    process = subprocess.Popen(command, cwd=work)
    try:
        while "Server is ready" not in log.read_text():
            if process.poll() is not None:
                raise RuntimeError(log.read_text())
            time.sleep(0.05)
        # Lets a new server elect itself, and a restarted one run its overdue timers.
        time.sleep(3)
        yield Client(port, "shop"), Client(port, "bank")
    finally:
        if kill:
            process.kill()
        else:
            process.terminate()
        process.wait()


def write_messages(shop: Client) -> None:
    shop.stream("ORDERS", subjects=["orders.>"], duplicate_window=CENTURY_NS, allow_atomic=True)
    for number in range(1, 21):
        subject = f"orders.{'eu' if number % 2 else 'us'}.{number % 5}"
        shop.publish(subject, f"order {number}", {"Nats-Msg-Id": f"order-{number}"})
    shop.publish("orders.empty")
    shop.publish("orders.large", large("checkpointed", 300_000))
    for sequence in (1, 7, 8):
        shop.api("STREAM.MSG.DELETE.ORDERS", seq=sequence, no_erase=True)
    shop.api("STREAM.PURGE.ORDERS", filter="orders.us.2")
    shop.stream("COPY", mirror={"name": "ORDERS"})
    shop.stream("EUROPE", sources=[{"name": "ORDERS", "filter_subject": "orders.eu.>"}])

    # Many subjects, blocks of many messages of which few survive, and a log long enough to be purged.
    shop.stream("SENSORS", subjects=["sensors.>"], max_msgs_per_subject=1, max_age=CENTURY_NS)
    subjects = (f"sensors.{n}" if n % 5 == 0 else "sensors.busy" for n in range(2000))
    shop.socket.sendall(b"".join(frame(subject, "", "reading") for subject in subjects))
    for number in range(1500):
        shop.publish("sensors.busy", str(number))

    shop.stream("CACHE", subjects=["cache.>"], storage="memory")
    shop.publish("cache.a", large("memory", 2000))
    shop.stream("GONE", subjects=["gone"])
    shop.publish("gone", "deleted with its stream")
    shop.api("STREAM.DELETE.GONE")


def write_features(shop: Client) -> None:
    shop.stream("TTL", subjects=["ttl.>"], allow_msg_ttl=True)
    shop.publish("ttl.century", "stays", {"Nats-TTL": CENTURY})
    shop.publish("ttl.never", "stays", {"Nats-TTL": "never"})
    shop.stream("COUNTERS", subjects=["count.>"], allow_msg_counter=True)
    shop.publish("count.small", "", {"Nats-Incr": "+5"})
    shop.publish("count.huge", "", {"Nats-Incr": f"+{10**30}"})
    shop.stream("PLANS", subjects=["plans.>"], allow_msg_schedules=True)
    for name, plan in (("once", "@at 2126-01-01T00:00:00Z"), ("again", f"@every {CENTURY}")):
        headers = {"Nats-Schedule": plan, "Nats-Schedule-Target": "plans.out"}
        shop.publish(f"plans.{name}", name, headers)
    shop.stream("DUE", subjects=["due.>"], allow_msg_schedules=True)

    bucket = {"allow_rollup_hdrs": True, "allow_direct": True, "discard": "new"}
    shop.stream("KV_settings", subjects=["$KV.settings.>"], max_msgs_per_subject=3, **bucket)
    for key in ("color", "color", "color", "color", "deleted", "purged"):
        shop.publish(f"$KV.settings.{key}", f"a value of {key}")
    shop.publish("$KV.settings.deleted", "", {"KV-Operation": "DEL"})
    shop.publish("$KV.settings.purged", "", {"KV-Operation": "PURGE", "Nats-Rollup": "sub"})

    shop.stream("OBJ_files", subjects=["$O.files.C.>", "$O.files.M.>"], **bucket)
    chunks = [large(f"chunk {number}", 100_000) for number in range(3)]
    for chunk in chunks:
        shop.publish("$O.files.C.chunks", chunk)
    digest = base64.urlsafe_b64encode(hashlib.sha256("".join(chunks).encode()).digest()).decode()
    meta = {"name": "report", "bucket": "files", "nuid": "chunks", "size": 300_000, "chunks": 3}
    name = base64.urlsafe_b64encode(b"report").decode()
    document = json.dumps({**meta, "digest": f"SHA-256={digest}"})
    shop.publish(f"$O.files.M.{name}", document, {"Nats-Rollup": "sub"})


def write_consumers(shop: Client) -> list[str]:
    """Returns the ack subjects of deliveries that stay pending."""
    shop.consumer("ORDERS", "pending", filter_subjects=["orders.eu.>", "orders.us.>"])
    acks = [shop.pull("ORDERS", "pending") for _ in range(6)]
    shop.request(acks[0], "+ACK")
    shop.request(acks[2], "+ACK")
    shop.request(acks[3], f'-NAK {{"delay": {CENTURY_NS}}}')
    shop.consumer("ORDERS", "overdue", ack_wait=SECOND)
    shop.pull("ORDERS", "overdue")
    shop.consumer("ORDERS", "keyed", metadata={"levee.key": "token:2"})
    shop.pull("ORDERS", "keyed")
    shop.consumer("ORDERS", "paused", pause_until="2126-01-01T00:00:00Z")
    shop.consumer("ORDERS", "pushed", deliver_subject="pushed", deliver_policy="last")
    shop.consumer("KV_settings", "latest", deliver_policy="last_per_subject", filter_subject="$KV.>")

    shop.stream("DEAD", subjects=["dead.>"], duplicate_window=CENTURY_NS)
    shop.stream("JOBS", subjects=["jobs.>"], retention="workqueue")
    for number in range(1, 7):
        shop.publish("jobs.print", f"job {number}")
    shop.consumer("JOBS", "worker", max_deliver=1, metadata={"levee.dead_letter": "dead.jobs"})
    for verdict in ("+ACK", "-NAK", "+TERM out of paper"):
        shop.request(shop.pull("JOBS", "worker"), verdict)

    # A dead letter that cannot be stored yet, because its stream is gone.
    shop.stream("LATE", subjects=["late"])
    shop.consumer("ORDERS", "waiting", metadata={"levee.dead_letter": "late"})
    shop.api("STREAM.DELETE.LATE")
    shop.request(shop.pull("ORDERS", "waiting"), "+TERM")
    return [acks[1], acks[4], acks[5]]


def write_timers(shop: Client) -> None:
    due = datetime.now(UTC) + timedelta(seconds=SOON_S)
    headers = {"Nats-Schedule": f"@at {due:%Y-%m-%dT%H:%M:%SZ}", "Nats-Schedule-Target": "due.out"}
    shop.publish("due.plan", "fired after the restart", headers)
    shop.publish("ttl.soon", "expires while the server is down", {"Nats-TTL": f"{SOON_S}s"})


def write_log_tail(shop: Client, bank: Client, ack: str) -> None:
    """Writes entries that no checkpoint covers when the server is killed."""
    shop.publish("orders.eu.1", "only in the log", {"Nats-Msg-Id": "tail"})
    shop.publish("orders.large", large("only in the log", 100_000))
    batch = {"Nats-Batch-Id": "batch", "Nats-Batch-Sequence": "1"}
    shop.request("orders.batch", "first", batch)
    last = {**batch, "Nats-Batch-Sequence": "2", "Nats-Batch-Commit": "1"}
    shop.publish("orders.batch", "second", last)
    shop.api("STREAM.MSG.DELETE.ORDERS", seq=19, no_erase=True)
    shop.request(ack, "+ACK")
    shop.consumer("ORDERS", "new")
    shop.publish("count.small", "", {"Nats-Incr": "-2"})
    shop.publish("ttl.tail", "stays", {"Nats-TTL": CENTURY})
    shop.publish("$KV.settings.color", "the newest color")
    shop.request(shop.pull("JOBS", "worker"), "+TERM")
    bank.api("STREAM.UPDATE.ORDERS", name="ORDERS", subjects=["orders.>"], description="updated")
    bank.stream("LEDGER", subjects=["ledger"])
    bank.publish("ledger", "in a stream without a checkpoint")


def stable(value: Any, volatile: set[str]) -> Any:
    if isinstance(value, dict):
        kept = (key for key in value if key not in volatile and not key.startswith("_nats."))
        return {key: stable(value[key], volatile) for key in kept}
    if isinstance(value, list):
        return [stable(element, volatile) for element in value]
    if isinstance(value, str) and len(value) > TEXT_MAX:
        return f"{len(value)} bytes, adler32 {zlib.adler32(value.encode())}"
    return value


class Recorder:
    """Sends requests and records them with their responses."""

    def __init__(self, client: Client, steps: list[Any]) -> None:
        self.client = client
        self.steps = steps

    def write(self, subject: str, payload: str = "", headers: Headers | None = None) -> Any:
        """A request that the test sends once."""
        answer = self.record(subject, payload, headers, VOLATILE, repeat=False)
        # Mirrors and dead letters follow in the background.
        time.sleep(0.3)
        return answer

    def read(self, subject: str, payload: str = "", ignore: tuple[str, ...] = ()) -> Any:
        """A request that the test repeats until the response matches."""
        volatile = (VOLATILE - {"time"}) | set(ignore)
        return self.record(f"$JS.API.{subject}", payload, None, volatile, repeat=True)

    def get(self, stream: str, ignore: tuple[str, ...] = (), **request: Any) -> None:
        self.read(f"STREAM.MSG.GET.{stream}", json.dumps(request), ignore)

    def pull(self, stream: str, consumer: str) -> None:
        self.write(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", "1")

    def record(
        self, subject: str, payload: str, headers: Headers | None, volatile: set[str], repeat: bool
    ) -> Any:
        message = self.client.request(subject, payload, headers)
        body = json.loads(message.payload) if message.payload.startswith("{") else message.payload
        answer = {"reply": message.reply, "header": message.header, "body": body}
        request = {"subject": subject, "header": header_block(headers), "payload": payload}
        step = {"user": self.client.user, "repeat": repeat, **request}
        self.steps.append({**step, "answer": stable(answer, volatile)})
        return body


def record_state(account: Recorder) -> None:
    account.read("INFO")
    for stream in account.read("STREAM.NAMES")["streams"]:
        # These streams get messages after the restart, with the time of that moment.
        is_live = stream in ("DUE", "DEAD", "EUROPE")
        ignore = ("time", "first_ts", "last_ts") if is_live else ()
        details = {"deleted_details": stream != "SENSORS", "subjects_filter": ">"}
        state = account.read(f"STREAM.INFO.{stream}", json.dumps(details), ignore)["state"]
        step = 1 if state["last_seq"] < 100 else 245
        for sequence in (*range(1, state["last_seq"], step), state["last_seq"]):
            account.get(stream, ignore, seq=sequence)
        for consumer in account.read(f"CONSUMER.NAMES.{stream}")["consumers"]:
            account.read(f"CONSUMER.INFO.{stream}.{consumer}")


def record_further_work(shop: Recorder, bank: Recorder, acks: list[str]) -> None:
    for key in ("color", "deleted", "purged"):
        shop.read(f"DIRECT.GET.KV_settings.$KV.settings.{key}")
    shop.get("SENSORS", last_by_subj="sensors.1995")

    shop.write(acks[0], "-NAK")
    shop.pull("ORDERS", "pending")
    shop.write(acks[1], "+ACK")
    shop.pull("ORDERS", "pending")
    shop.read("CONSUMER.INFO.ORDERS.pending")
    for consumer in ("overdue", "keyed", "new"):
        shop.pull("ORDERS", consumer)
    shop.pull("KV_settings", "latest")
    shop.pull("JOBS", "worker")

    for message_id in ("order-3", "order-7", "tail", "unseen"):
        shop.write("orders.eu.1", "after the upgrade", {"Nats-Msg-Id": message_id})
    for copy in ("COPY", "EUROPE"):
        shop.get(copy, ("time",), last_by_subj="orders.eu.1")
    shop.write("count.small", "", {"Nats-Incr": "+1"})
    shop.write("count.huge", "", {"Nats-Incr": "+1"})
    for revision in ("4", "9"):
        shop.write("$KV.settings.color", "red", {"Nats-Expected-Last-Subject-Sequence": revision})
    shop.write("sensors.5", "replaces the old reading")
    shop.get("SENSORS", seq=6)
    shop.write("plans.out", "", {"Nats-Schedule-Next": "purge", "Nats-Scheduler": "plans.again"})
    shop.get("PLANS", last_by_subj="plans.again")

    late = json.dumps({"name": "LATE", "subjects": ["late"]})
    shop.read("STREAM.CREATE.LATE", late, ("created", "state", "did_create"))
    # The server retries a dead letter at least every 15 seconds.
    time.sleep(16)
    shop.get("LATE", ("time",), seq=1)
    bank.write("orders.loan", "after the upgrade")
    bank.write("$JS.API.STREAM.CREATE.THIRD", json.dumps({"name": "THIRD"}))


def archive(name: str, *directories: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid = member.gid = member.mtime = 0
        member.uname = member.gname = ""
        # RocksDB's text logs hold paths.
        return None if Path(member.name).name.startswith("LOG") else member

    with tarfile.open(HERE / name, "w:xz" if name.endswith(".xz") else "w:gz") as tar:
        for directory in directories:
            tar.add(directory, arcname=directory.name, filter=anonymous)


def main(binary: Path, work: Path) -> None:
    with server(binary, work, kill=False) as (shop, bank):
        write_messages(shop)
        write_features(shop)
        acks = write_consumers(shop)
        bank.stream("ORDERS", subjects=["orders.>"])
        bank.publish("orders.loan", "of another account")
        time.sleep(10)
    # The restart moves everything so far into table files.
    with server(binary, work, kill=True) as (shop, bank):
        write_timers(shop)
        time.sleep(3 * CHECKPOINT_S)
        began = time.monotonic()
        write_log_tail(shop, bank, acks.pop())
    if time.monotonic() - began > CHECKPOINT_S / 2:
        raise RuntimeError("a checkpoint may cover the last entries; try again on an idle machine")
    archive("store.tar.gz", work / "jetstream")

    time.sleep(SOON_S)
    shutil.rmtree(work / "jetstream")
    subprocess.run(["tar", "-xzf", HERE / "store.tar.gz", "-C", work], check=True)
    steps: list[Any] = []
    with server(binary, work, kill=True) as clients:
        recorders = [Recorder(client, steps) for client in clients]
        for recorder in recorders:
            record_state(recorder)
        record_further_work(recorders[0], recorders[1], acks)
    lines = ",\n".join(json.dumps(step) for step in steps)
    (HERE / "answers.json").write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).resolve(), Path(directory))
