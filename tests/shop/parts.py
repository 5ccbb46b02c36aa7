"""The shop's processes, and what they have printed. They know the servers only by their addresses."""

import asyncio
import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from support.harness import TIMEOUT, free_port, until

SOURCES = Path(__file__).resolve().parents[2] / "deploy/clients"
BUILD = Path(os.environ["LEVEE_BUILD_DIR"])
AUDIT_FROM = 5


@dataclass
class Line:
    """One item that a process has finished."""

    item: str
    time: float
    instance: int = 0


@dataclass
class Part:
    name: str
    command: list
    # The variable with the address that the part needs.
    address: str = "NATS_URL"
    # The part whose items this one must finish too, from the one at the index `first`. None is wherever it joins.
    source: str | None = None
    first: int | None = 0
    # Not even a failure may repeat or reorder its items.
    ordered: bool = False
    # Only one instance may work at a time.
    locked: bool = False
    # Even in a switchover, a Kafka group returns to its last commit. And after a failed reconnect, paho-mqtt
    # publishes a message again whose PUBCOMP it has missed.
    repeats_when_moved: bool = False
    # The durable consumer of ORDERS that gets its acks.
    consumer: str | None = None
    # It reads MQTT or Kafka through a bus with `bindings`, and runs only if a test asks for it.
    is_bridge: bool = False
    instances: int = 1
    lines: list = field(default_factory=list)
    # The indexes of the lines whose items only a lost site, or a stream that a restore has replaced, may have stored.
    unreplicated: range = range(0)
    processes: list = field(default_factory=list)

    def has_ended(self):
        return any(process.returncode is not None for process in self.processes)

    def is_working(self):
        return len({line.instance for line in self.lines}) >= (1 if self.locked else self.instances)


def parts():
    def go(name, **traits):
        return Part(name, [BUILD / "bin/shop-go", name], **traits)

    def python(file, *arguments):
        return [sys.executable, SOURCES / "python" / file, *arguments]

    java = ["java", "-XX:TieredStopAtLevel=1", "-cp", BUILD / "kafka-jnats/*"]
    return [
        go("checkout"),
        go("packing", source="checkout", consumer="packing"),
        Part("invoicing", [*java, SOURCES / "java/Invoicing.java"], source="checkout", consumer="invoicing"),
        Part(
            "shipping", ["node", SOURCES / "javascript/shipping.js"], source="checkout", consumer="shipping"
        ),
        Part("mailing", python("mailing.py"), source="checkout", consumer="mailing"),
        go("audit", source="checkout", first=AUDIT_FROM - 1, ordered=True),
        go("catalog"),
        go("display", source="catalog", ordered=True),
        go("scheduler", locked=True, instances=2),
        Part("till", python("payments.py", "till"), "KAFKA_BROKERS"),
        Part(
            "ledger",
            python("payments.py", "ledger"),
            "KAFKA_BROKERS",
            source="till",
            instances=2,
            repeats_when_moved=True,
        ),
        Part("scanner", python("parcels.py", "scanner"), "MQTT_ADDRESS"),
        Part(
            "dock",
            python("parcels.py", "dock"),
            "MQTT_ADDRESS",
            source="scanner",
            first=None,
            repeats_when_moved=True,
        ),
        Part("webhook", python("webhook.py"), "GATEWAY_URL", "checkout", consumer="trigger:shop:webhook"),
        Part(
            "tracking", python("webhook.py", "parcels"), "GATEWAY_URL", "scanner", first=None, is_bridge=True
        ),
        Part("receipts", python("webhook.py", "payments"), "GATEWAY_URL", "till", is_bridge=True),
    ]


class Shop:
    """Runs each part for which `settings`, the variables of deploy/clients/README.md, have an address."""

    def __init__(self, directory, settings, bridges=False):
        self.directory, self.readers = directory, []
        wanted = [part for part in parts() if bridges or not part.is_bridge]
        self.parts = {part.name: part for part in wanted if part.address in settings}
        own = {"SHOP_AUDIT_FROM": str(AUDIT_FROM), "WEBHOOK_ADDRESS": f"127.0.0.1:{free_port()}"}
        self.environment = {**os.environ, **own, **settings}

    async def start(self):
        # The readers start later, so that they have something to replay.
        await self.start_parts([part for part in self.parts.values() if not part.source])
        await until(lambda: len(self.parts["checkout"].lines) > AUDIT_FROM)
        # One at a time, because starting them all takes enough CPU time for their requests to time out.
        for part in self.parts.values():
            if part.source:
                await self.start_parts([part])

    async def start_parts(self, parts):
        for part in parts:
            own = {"WEBHOOK_ADDRESS": f"127.0.0.1:{free_port()}"} if part.is_bridge else {}
            for instance in range(part.instances):
                with self.log(part).open("a") as log:
                    process = await asyncio.create_subprocess_exec(
                        *part.command, env=self.environment | own, stdout=subprocess.PIPE, stderr=log
                    )
                part.processes.append(process)
                self.readers.append(asyncio.create_task(self.read(part, instance)))
        for part in parts:
            await until(lambda part=part: part.is_working() or part.has_ended(), 2 * TIMEOUT)
            assert not part.has_ended(), f"{part.name} has ended: {self.log(part).read_text()}"

    async def read(self, part, instance):
        with (self.directory / f"{part.name}.out").open("a", buffering=1) as output:
            async for text in part.processes[instance].stdout:
                _verb, item = text.decode().split()
                part.lines.append(Line(item, time.monotonic(), instance))
                print(f"{datetime.now(UTC):%T.%f} {instance} {item}", file=output)

    def log(self, part):
        return self.directory / f"{part.name}.log"

    def heartbeat_alarms(self, part):
        """How often nats.go or nats.java has reported that the server has lost its pull or its consumer."""
        return len(
            re.findall(
                "no heartbeat received|heartbeatAlarm,|consumer not active", self.log(part).read_text()
            )
        )

    async def stop(self):
        for part in self.parts.values():
            for process in part.processes:
                if process.returncode is None:
                    process.kill()
                await process.wait()
        await asyncio.gather(*self.readers)
