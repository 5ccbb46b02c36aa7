"""A TCP proxy that lets a test see, delay and replace what a NATS client publishes."""

import asyncio
import contextlib
import re
from dataclasses import dataclass

from support.harness import free_port


@dataclass
class Publish:
    subject: str
    reply: str | None
    message_id: str | None
    frame: bytes

    def without_responders(self):
        """The same publish on a subject that nothing receives, so that the server responds with status 503."""
        return self.frame.replace(self.subject.encode(), b"nowhere", 1)

    def answered_with(self, body):
        """A publish to the client's own inbox, which it takes for the response."""
        return f"PUB {self.reply} {len(body)}\r\n{body}\r\n".encode()


class Proxy:
    """Stands in front of one server. `intercept(node, publish)` returns the bytes that the server gets instead."""

    def __init__(self, node):
        self.node, self.address = node, f"127.0.0.1:{free_port()}"
        self.intercept, self.listener, self.connections = None, None, []

    async def start(self):
        def accept(reader, writer):
            self.connections.append(asyncio.create_task(self.serve(reader, writer)))

        self.listener = await asyncio.start_server(accept, *self.address.split(":"))

    def raise_errors(self):
        for connection in filter(asyncio.Task.done, self.connections):
            connection.result()

    def close(self):
        if self.listener:
            self.listener.close()
        for connection in self.connections:
            connection.cancel()

    async def serve(self, from_client, to_client):
        with contextlib.closing(to_client), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            from_server, to_server = await asyncio.open_connection("127.0.0.1", self.node.port)
            responses = asyncio.create_task(copy(from_server, to_client))
            try:
                while True:
                    frame = await self.next_frame(from_client)
                    if to_client.is_closing():
                        return
                    to_server.write(frame)
            finally:
                responses.cancel()
                to_server.close()

    async def next_frame(self, from_client):
        line = await from_client.readuntil(b"\r\n")
        operation, *arguments = line.decode().split()
        if operation not in ("PUB", "HPUB"):
            return line
        body = await from_client.readexactly(int(arguments[-1]) + 2)
        subject, *reply = arguments[: -1 if operation == "PUB" else -2]
        message_id = re.search(r"Nats-Msg-Id: *(\S+)", body.decode())
        publish = Publish(subject, reply[0] if reply else None, message_id and message_id[1], line + body)
        return await self.intercept(self.node, publish)


async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
