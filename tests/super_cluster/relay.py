"""A TCP relay in front of a server's cluster gateway, which can cut and stall its connections."""

import asyncio
import contextlib

from support.harness import free_port


class Relay:
    """The server advertises the relay's port, so that no cluster learns of a way around it."""

    def __init__(self, node):
        self.node, self.writers, self.is_cut, self.flowing = node, set(), False, asyncio.Event()
        node.advertised = free_port()
        self.flowing.set()

    async def __aenter__(self):
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", self.node.advertised)
        return self

    async def __aexit__(self, *_):
        self.server.close()
        self.cut()
        self.flowing.set()

    def cut(self):
        """Drops what is in transit, and closes new connections until `restore`."""
        self.is_cut = True
        for writer in self.writers:
            writer.transport.abort()

    def stall(self):
        """Stops reading, and keeps the connections open."""
        self.flowing.clear()

    def restore(self):
        self.is_cut = False
        self.flowing.set()

    async def serve(self, from_dialer, to_dialer):
        with contextlib.closing(to_dialer), contextlib.suppress(OSError):
            from_node, to_node = await asyncio.open_connection("127.0.0.1", self.node.gateway)
            with contextlib.closing(to_node):
                if not self.is_cut:
                    self.writers |= {to_dialer, to_node}
                    await asyncio.gather(self.copy(from_dialer, to_node), self.copy(from_node, to_dialer))

    async def copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                await self.flowing.wait()
                writer.write(data)
                await writer.drain()
