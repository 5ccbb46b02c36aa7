"""A link of limited rate between two ports on loopback. Its queue has no limit, and it loses nothing."""

import asyncio
import math
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

HOST = "127.0.0.1"
MTU = 1500
TCP_HEADERS, UDP_HEADERS = 52, 28


class Direction:
    """One queue, which all connections share."""

    def __init__(self, bytes_per_second: float, delay: float) -> None:
        self.rate, self.delay = bytes_per_second, delay
        self.free_at = 0.0
        self.carried = 0

    def send(self, size: int, deliver: Callable[[], object]) -> None:
        def arrive() -> None:
            self.carried += size
            with suppress(OSError):
                deliver()

        self.free_at = max(self.free_at, time.monotonic()) + size / self.rate
        asyncio.get_running_loop().call_at(self.free_at + self.delay, arrive)

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def write(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        segment = MTU - TCP_HEADERS
        # A fast line takes 5 ms at a time, so that this program is not its limit.
        size = segment * math.ceil(self.rate * 0.005 / segment)
        with suppress(OSError, asyncio.CancelledError):
            while data := await reader.read(size):
                self.send(len(data) + math.ceil(len(data) / segment) * TCP_HEADERS, partial(write, data))
        self.send(TCP_HEADERS, writer.close)


async def forward_tcp(target: int, there: Direction, back: Direction) -> int:
    """Returns a port that leads to `target`."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
            await asyncio.gather(there.copy(reader, far_writer), back.copy(far_reader, writer))
        except (OSError, asyncio.CancelledError):
            writer.close()

    server = await asyncio.start_server(serve, HOST, 0)
    return int(server.sockets[0].getsockname()[1])


def forward_udp(target: int, there: Direction, back: Direction) -> int:
    """Returns a port that leads one dialer to `target`."""
    relay = socket.socket(type=socket.SOCK_DGRAM)
    relay.bind((HOST, 0))
    dialer = None

    def receive() -> None:
        nonlocal dialer
        data, source = relay.recvfrom(1 << 16)
        size = len(data) + UDP_HEADERS
        if size > MTU:
            return
        if source[1] != target:
            dialer = source
            there.send(size, lambda: relay.sendto(data, (HOST, target)))
        elif to := dialer:
            back.send(size, lambda: relay.sendto(data, to))

    asyncio.get_running_loop().add_reader(relay, receive)
    return int(relay.getsockname()[1])
