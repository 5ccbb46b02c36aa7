"""Faults of a server's machine and network."""

import asyncio
import contextlib
import subprocess
import time
from pathlib import Path
from typing import Self

from support.harness import Node, free_port

PACKET_BYTES_MAX = 1400


def preloading(name: str, directory: Path, *flags: str) -> list[str]:
    """A launcher that loads the C file of this name into a server. Variables can be appended to it."""
    library, source = directory / f"{name}.so", Path(__file__).with_name(f"{name}.c")
    subprocess.run(["cc", "-shared", "-fPIC", *flags, "-o", library, source], check=True)
    return ["env", f"LD_PRELOAD={library}"]


class Link:
    """Carries the traffic between one server and others, from their next start. `launcher` loads `faults.c`."""

    def __init__(self, launcher: list[str], one: Node, *others: Node) -> None:
        self.launcher, self.ends = launcher, [(one, list(others)), *((other, [one]) for other in others)]
        self.delay_seconds = 0.0
        # While it is clear, nothing arrives and no connection is reset, as when all packets are lost.
        self.works = asyncio.Event()
        self.works.set()
        # While it is clear, a connection stops at its first large packet, as with a wrong MTU.
        self.passes_large = asyncio.Event()
        self.passes_large.set()
        self.listeners: list[asyncio.Server] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        for near, peers in self.ends:
            routes = " ".join(str(far.route) for far in peers)
            proxies = " ".join([str(await self.proxy(far)) for far in peers])
            near.launcher = [*self.launcher, f"DETOUR_FROM={routes}", f"DETOUR_TO={proxies}"]
        return self

    async def __aexit__(self, *_: object) -> None:
        for listener in self.listeners:
            listener.close()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def proxy(self, far: Node) -> int:
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", far.route)
            except OSError:
                writer.close()
            else:
                self.forward(reader, far_writer)
                self.forward(far_reader, writer)

        port = free_port()
        self.listeners.append(await asyncio.start_server(accept, "127.0.0.1", port))
        return port

    def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def receive() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 16):
                    in_flight.put_nowait((time.monotonic() + self.delay_seconds, data))
            in_flight.put_nowait((0, b""))

        async def deliver() -> None:
            with contextlib.closing(writer):
                while True:
                    due, data = await in_flight.get()
                    await asyncio.sleep(due - time.monotonic())
                    await self.works.wait()
                    if len(data) > PACKET_BYTES_MAX:
                        await self.passes_large.wait()
                    if not data or writer.is_closing():
                        return
                    writer.write(data)

        self.tasks += [asyncio.create_task(receive()), asyncio.create_task(deliver())]
