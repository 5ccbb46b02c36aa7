"""Writes clusters/VERSION.tar.xz and clusters/VERSION.json with the server of a release.

Usage: python3 clusters.py PATH_TO_RELEASE PATH_TO_LEVEE

The checked-in files come from the releases and must not be regenerated with a later build.
The second program only inspects the stores, which the first release cannot do.
Needs Linux, `cc`, `ip` and `unshare`. The servers get a host name and a network of their own.

A server checkpoints a stream one second after a change, so the servers run with a slow monotonic clock.
Only n1 gets as far as a checkpoint. n2 and n3 have all requests of rules.py in their tails, and n3 is
killed before the others.
"""

import json
import os
import re
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import rules
from make import CHECKPOINT_S, HERE, VOLATILE, Client, Recorder, archive, stable
from rules import ON_N1, Journal, ask, lead_on_n1
from second import wait_until

# By how much the clock of each server is slowed. East is a site of one server.
DIVISORS = {"n1": 18, "n2": 36, "n3": 36, "east": 18}
# The longest that is allowed. A server that runs its timer of 250 ms later than this assumes that it was
# paused, because it compares with a clock that is not slowed.
SLOW_FAILURE_TIMEOUT = "10s"
NAMES = ("n1", "n2", "n3")
# The acknowledged messages of the load when n3 is killed, and when the others are.
EARLY_KILL, LAST_KILL = 60, 150
NEVER = 2**63 - 1
OPERATOR = "system_account: OPS\naccounts {\n  OPS { users: [{ user: operator, password: operator }] }"


class Server:
    def __init__(self, binary: Path, work: Path, name: str) -> None:
        self.binary, self.name, self.dir = binary, name, work / name
        # Its cluster port, which the stores have. clusters.rs leads connections to it elsewhere.
        self.number = list(DIVISORS).index(name) + 1
        self.port, self.kafka = 4220 + self.number, 9090 + self.number
        self.dir.mkdir()

    def configure(self, level: int) -> None:
        site, other, links = ("west", "east", [4]) if self.name in NAMES else ("east", "west", [1, 2, 3])
        text = f"""
            server_name: {self.name}
            listen: "127.0.0.1:{self.port}"
            jetstream {{ store_dir: ".", max_mem: 512MB, max_file: 20GB, domain: {site} }}
            {(HERE / "accounts.conf").read_text().replace("accounts {", OPERATOR)}"""
        if self.name in NAMES:
            routes = [f"nats://127.0.0.1:{number}" for number in (1, 2, 3)]
            listen = f"127.0.0.1:{self.number}"
            text += f'cluster {{ name: levee-tests, listen: "{listen}", routes: {json.dumps(routes)} }}\n'
        if level >= 2:
            certs = ["certs", "--dir", "certs", "--site", site, "--server", self.name]
            subprocess.run([self.binary, *certs], cwd=self.dir.parent, check=True, capture_output=True)
            pem, urls = f"../certs/{site}/{self.name}", [f"quic://127.0.0.1:{7420 + n}" for n in links]
            kafka = f'kafka {{ listen: "127.0.0.1:{self.kafka}" }}' if level >= 4 else ""
            text += f"""levee {{
              balance_leaders: false
              failure_timeout: $FAILURE_TIMEOUT
              {kafka}
              links {{
                listen: "127.0.0.1:{7420 + self.number}"
                tls {{ cert_file: "{pem}.pem", key_file: "{pem}.key", ca_file: "../certs/ca.pem" }}
                remotes: [{{ site: {other}, urls: {json.dumps(urls)}, accounts: [SHOP] }}]
              }}
            }}"""
        (self.dir / "server.conf").write_text(text)

    @contextmanager
    def running(self, failure_timeout: str = "2s") -> Iterator[None]:
        (self.dir / "pace").write_bytes(struct.pack("qq", NEVER, DIVISORS[self.name]))
        (self.dir / "server.log").write_text("")
        variables = {**os.environ, "LD_PRELOAD": "../slow_clock.so", "SLOW_CLOCK": "pace"}
        variables["FAILURE_TIMEOUT"] = f'"{failure_timeout}"'
        command = [str(self.binary), "serve", "-c", "server.conf", "-l", "server.log"]
        self.process = subprocess.Popen(command, cwd=self.dir, env=variables)
        try:
            wait_until(lambda: "Server is ready" in (self.dir / "server.log").read_text())
            yield
        finally:
            self.process.kill()
            self.process.wait()

    def slow_down(self, at: int) -> None:
        with open(self.dir / "pace", "r+b") as pace:
            pace.write(struct.pack("q", at))

    def site_command(self, verb: str, *flags: str) -> None:
        server = ["--no-context", "--server", f"nats://shop:shop@127.0.0.1:{self.port}"]
        subprocess.run([self.binary, "site", verb, "--from", "east", *flags, "--yes", *server], check=True)


class Load:
    """Two publishers and a worker, which go on until their servers are killed."""

    def __init__(self, servers: list[Server]) -> None:
        self.journal = Journal(Client(servers[0].port, "shop"))
        self.steps, self.settled = self.journal.steps, 0
        self.threads = [threading.Thread(target=self.publish, args=(server,)) for server in servers[:2]]
        self.threads.append(threading.Thread(target=self.work))
        for thread in self.threads:
            thread.start()

    def publish(self, server: Server) -> None:
        journal = Journal(Client(server.port, "shop"), self.steps)
        with suppress(OSError, ValueError):
            for number in range(10 * LAST_KILL):
                journal.send(f"load.{server.name}", str(number), {"Nats-Msg-Id": f"{server.name}-{number}"})

    def work(self) -> None:
        with suppress(OSError, ValueError):
            while True:
                ack = self.journal.client.pull("LOAD", "worker")
                self.journal.client.request(ack, "+ACK")
                self.settled += 1


def stream_names(shop: Client) -> list[str]:
    """With the partitions, whichever way the release lists them."""
    names = set()
    for name in ask(shop, "STREAM.NAMES")["streams"]:
        info = json.loads(shop.request(f"$JS.API.STREAM.INFO.{name}~0").payload)
        count = info.get("config", {}).get("metadata", {}).get("levee.partitions")
        names |= {f"{name}~{index}" for index in range(int(count))} if count else {name}
    return sorted(names)


def write(servers: list[Server], east: Server, level: int) -> tuple[Journal, Load]:
    n1, _, n3 = servers
    with ExitStack() as stack:
        running = [*servers, east] if level >= 2 else servers
        for server in running:
            stack.enter_context(server.running(SLOW_FAILURE_TIMEOUT))
        journal = Journal(Client(n1.port, "shop"))
        ask(journal.client, "STREAM.CREATE.LOAD", name="LOAD", subjects=["load.*"], **rules.COMMON)
        journal.client.consumer("LOAD", "worker")
        origin = Client(east.port, "shop") if level >= 2 else None
        cases = rules.cases(journal, level, n1.kafka, origin, n1.site_command)
        for case in cases:
            next(case)
        # An election on the slow clock would outlast the recording.
        for stream in stream_names(journal.client):
            lead_on_n1(journal.client, stream)
        Client(n1.port, "operator").request("$JS.API.META.LEADER.STEPDOWN", ON_N1)
        time.sleep(10 * CHECKPOINT_S)

        slow_from = time.monotonic_ns() + 10**8
        for server in running:
            server.slow_down(slow_from)
        time.sleep(0.2)
        journal.client.publish("load.first")
        for case in cases:
            next(case)
        print(f"the rules took {time.monotonic() - slow_from / 1e9:.1f} s")
        time.sleep(max(0, slow_from / 1e9 + 1.5 * DIVISORS["n1"] * CHECKPOINT_S - time.monotonic()))
        for case in cases:
            next(case, None)

        load = Load(servers)
        wait_until(lambda: len(load.steps) >= EARLY_KILL, pause=0.001)
        n3.process.kill()
        wait_until(lambda: len(load.steps) >= LAST_KILL, pause=0.001)
        for server in servers:
            server.process.kill()
    for thread in load.threads:
        thread.join()
    return journal, load


def tails(inspector: Path, server: Server) -> dict[str, int]:
    """How many entries each log has after its checkpoint."""
    printed = subprocess.check_output([inspector, "store", "inspect", server.dir, "--json"])
    report = json.loads(printed)
    logs = {stream["name"]: stream["log"] for stream in report["streams"] if stream["log"]}
    logs["meta"] = report["server"]["meta_log"]
    return {name: log["last"] - (log["checkpoint"] or 0) for name, log in logs.items()}


def read_stream(shop: Client, stream: str) -> dict[str, Any]:
    info = stable(ask(shop, f"STREAM.INFO.{stream}"), VOLATILE)
    messages: list[Any] = []
    while len(messages) < info["state"]["messages"]:
        after = messages[-1]["seq"] if messages else 0
        messages.append(ask(shop, f"STREAM.MSG.GET.{stream}", seq=after + 1, next_by_subj=">")["message"])
    consumers = {
        name: stable(ask(shop, f"CONSUMER.INFO.{stream}.{name}"), VOLATILE | {"type"})
        for name in ask(shop, f"CONSUMER.NAMES.{stream}")["consumers"] or ()
    }
    state = {field: info["state"][field] for field in ("messages", "bytes", "first_seq", "last_seq")}
    return {"config": info["config"], "state": state, "messages": messages, "consumers": consumers}


def read_meta(server: Server, until: str) -> list[Any]:
    """What the meta group has from level 8 on: the audit log, and the drained servers."""
    steps: list[Any] = []
    shop = Recorder(Client(server.port, "shop"), steps)
    for stream in ("ORDERS", "CUSTOMERS"):
        shop.read(f"LEVEE.AUDIT.{stream}", json.dumps({"until": until}))
    loads = ("moves", "leaders", "replicas", "bytes", "planned_replicas", "planned_bytes")
    Recorder(Client(server.port, "operator"), steps).read("LEVEE.REBALANCE.PLAN", ignore=loads)
    return steps


def read(servers: list[Server], level: int) -> tuple[dict[str, Any], list[Any]]:
    """What the release has after a restart. The load's last messages depend on who wins the election."""
    until = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    with ExitStack() as stack:
        for server in servers:
            stack.enter_context(server.running())
        time.sleep(10)
        shop = Client(servers[0].port, "shop")
        streams = (name for name in stream_names(shop) if name != "LOAD" and not name.startswith("$"))
        contents = {stream: read_stream(shop, stream) for stream in streams}
        return contents, read_meta(servers[0], until) if level >= 8 else []


def mark_removed(journal: Journal, streams: dict[str, Any]) -> None:
    for step in journal.steps:
        answer = step["answer"]
        if answer.get("seq") and not step["subject"].startswith("$JS.") and not answer.get("duplicate"):
            kept = {message["seq"] for message in streams[answer["stream"]]["messages"]}
            step["fate"] = "kept" if answer["seq"] in kept else "removed"


def save(file: Path, parts: dict[str, Any]) -> None:
    """Writes each element of a part on one line."""

    def lines(part: Any) -> str:
        if isinstance(part, list):
            return "[\n" + ",\n".join(json.dumps(element) for element in part) + "\n]"
        if isinstance(part, dict):
            return "{\n" + ",\n".join(f'"{key}": {json.dumps(part[key])}' for key in part) + "\n}"
        return json.dumps(part)

    file.write_text("{" + ",\n".join(f'"{name}": {lines(part)}' for name, part in parts.items()) + "}\n")


def main(binary: Path, inspector: Path, work: Path) -> None:
    socket.sethostname("fixture")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", work / "slow_clock.so", HERE / "slow_clock.c"], check=True
    )
    version = re.findall(
        r"\d+\.\d+\.\d+(?:-dev)?", subprocess.check_output([binary, "--version"], text=True)
    )[0]
    level = int(version.split(".")[1])
    *servers, east = (Server(binary, work, name) for name in DIVISORS)
    for server in (*servers, east):
        server.configure(level)

    journal, load = write(servers, east, level)
    lengths = {server.name: tails(inspector, server) for server in servers}
    totals = [sum(lengths[name].values()) for name in NAMES]
    if not totals[0] < totals[1] > totals[2] or any(lengths["n2"][it] < n for it, n in lengths["n1"].items()):
        raise RuntimeError(f"the tails are {lengths}; run the script again")
    for server in servers:
        shutil.copytree(server.dir / "jetstream", work / f"{server.name}-store/jetstream")

    streams, meta = read(servers, level)
    mark_removed(journal, streams)
    (HERE / "clusters").mkdir(exist_ok=True)
    archive(f"clusters/{version}.tar.xz", *(work / f"{name}-store" for name in NAMES))
    acknowledged = [{**step, "fate": "kept"} for step in load.steps if "error" not in step["answer"]]
    parts = {"tails": lengths, "requests": journal.steps + acknowledged, "settled": load.settled}
    save(HERE / f"clusters/{version}.json", {**parts, "streams": streams, "meta": meta})


if __name__ == "__main__":
    if sys.argv[1] != "--isolated":
        unshare = ["unshare", "--map-root-user", "--uts", "--net"]
        os.execvp("unshare", [*unshare, sys.executable, "-B", __file__, "--isolated", *sys.argv[1:]])
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[2]).resolve(), Path(sys.argv[3]).resolve(), Path(directory))
