"""Prints how well streams with a backlog use a thin link from an edge to its hub. See ../README.md."""

import argparse
import asyncio
import json
import os
import socket
import statistics
import subprocess
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from nats.aio.client import Client
from nats.errors import Error
from thin_line import HOST, Direction, forward_tcp, forward_udp

PATIENCE = 60
REQUEST_TIMEOUT = 5


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def certify(program: str, directory: Path, name: str) -> str:
    command = [program, "certs", "--dir", str(directory / "certs"), "--site", name, "--server", name]
    subprocess.run(command, check=True, capture_output=True)
    own, ca = directory / "certs" / name / name, directory / "certs" / "ca.pem"
    return f"tls {{ cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{ca}' }}"


async def link_blocks(options: argparse.Namespace, directory: Path, up: Direction) -> dict[str, str]:
    """The configuration that joins the servers, by their names."""
    down = Direction(up.rate, up.delay)
    hub, edge = free_port(), free_port()
    if options.link == "leaf":
        url = f"nats://{HOST}:{await forward_tcp(hub, up, down)}"
        return {
            "hub": f"leafnodes {{ listen: '{HOST}:{hub}' }}",
            "edge": f"leafnodes {{ remotes: [{{ url: '{url}' }}] }}",
        }
    ends = {"hub": (hub, up, down), "edge": (edge, down, up)}
    ports = {
        name: forward_udp(*end) if options.link == "site" else await forward_tcp(*end)
        for name, end in ends.items()
    }
    blocks = {}
    for name, other in (("hub", "edge"), ("edge", "hub")):
        listen, far = f"listen: '{HOST}:{ends[name][0]}'", f"{HOST}:{ports[other]}"
        if options.link == "site":
            remotes = f"remotes: [{{ site: {other}, urls: ['quic://{far}'] }}]"
            blocks[name] = (
                f"levee {{ links {{ {listen}, {certify(options.hub, directory, name)}, {remotes} }} }}"
            )
        else:
            remotes = f"gateways: [{{ name: {other}, urls: ['nats://{far}'] }}]"
            blocks[name] = (
                f"gateway {{ name: {name}, {listen}, advertise: '{HOST}:{ports[name]}', {remotes} }}"
            )
    return blocks


async def api(client: Client, subject: str, body: Any = None, timeout: float = PATIENCE) -> Any:
    payload = json.dumps(body).encode() if body else b""
    response = json.loads((await client.request(f"$JS.{subject}", payload, timeout)).data)
    if "error" in response:
        raise Error(response["error"])
    return response


async def until_answered(client: Client, subject: str) -> None:
    async with asyncio.timeout(PATIENCE):
        while True:
            with suppress(Error):
                await api(client, subject, timeout=REQUEST_TIMEOUT)
                return
            await asyncio.sleep(0.2)


async def start(stack: AsyncExitStack, program: str, directory: Path, name: str, block: str) -> Client:
    async def ignore(_: Exception) -> None:
        """The server is still starting."""

    address, config = f"{HOST}:{free_port()}", directory / f"{name}.conf"
    jetstream = f"jetstream {{ store_dir: '{directory / name}', domain: {name} }}"
    config.write_text(f"server_name: {name}\nlisten: '{address}'\n{jetstream}\n{block}\n")
    server = await asyncio.create_subprocess_exec(program, "-c", config)
    stack.push_async_callback(server.wait)
    stack.callback(server.kill)
    client = Client()
    await client.connect(f"nats://{address}", error_cb=ignore, reconnect_time_wait=1)
    stack.push_async_callback(client.close)
    await until_answered(client, "API.STREAM.NAMES")
    return client


async def request_times(hub: Client, seconds: float) -> list[float]:
    """A request that fails takes forever."""
    times, end = [], time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        try:
            await api(hub, "edge.API.STREAM.NAMES", {"subject": "S0"}, REQUEST_TIMEOUT)
            times.append(time.monotonic() - began)
        except Error:
            times.append(float("inf"))
        await asyncio.sleep(1)
    return times


async def measure(options: argparse.Namespace, hub: Client, edge: Client, up: Direction) -> str:
    names = [f"S{number}" for number in range(options.streams)]
    for name in names:
        await api(edge, f"API.STREAM.CREATE.{name}", {"name": name})
        for _ in range(options.backlog_kb * 1000 // options.payload_bytes):
            await edge.publish(name, os.urandom(options.payload_bytes))
        await edge.request(name, os.urandom(options.payload_bytes), PATIENCE)
    await until_answered(hub, "edge.API.STREAM.NAMES")

    origins = [{"name": name, "external": {"api": "$JS.edge.API"}} for name in names]
    copies: list[dict[str, Any]] = [{"name": "ALL", "sources": origins}]
    if options.standbys:
        copies = [{"name": it["name"], "mirror": it, "metadata": {"levee.standby": "true"}} for it in origins]
    began, before = time.monotonic(), up.carried
    await asyncio.gather(*(api(hub, f"API.STREAM.CREATE.{copy['name']}", copy) for copy in copies))
    times = await request_times(hub, options.seconds)
    streams = (await api(hub, "API.STREAM.LIST"))["streams"]
    new = sum(stream["state"]["messages"] for stream in streams) * options.payload_bytes
    return (
        f"new payloads: {new / (up.carried - before):.0%} of the carried bytes, "
        f"{new / up.rate / (time.monotonic() - began):.0%} of the capacity; "
        f"request: median {statistics.median(times):.1f} s, longest {max(times):.1f} s"
    )


async def run(options: argparse.Namespace) -> None:
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        up = Direction(options.kbit * 125, options.round_trip_ms / 2000)
        blocks = await link_blocks(options, directory, up)
        hub = await start(stack, options.hub, directory, "hub", blocks["hub"])
        edge = await start(stack, options.edge or options.hub, directory, "edge", blocks["edge"])
        print(await measure(options, hub, edge, up))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hub", help="the server program that copies")
    parser.add_argument("--edge", help="the server program of the origins, if it is another")
    parser.add_argument("--link", choices=["leaf", "gateway", "site"], default="leaf")
    parser.add_argument("--standbys", action="store_true", help="instead of sources; needs a site link")
    parser.add_argument("--kbit", type=int, default=256)
    parser.add_argument("--round-trip-ms", type=int, default=50)
    parser.add_argument("--streams", type=int, default=20)
    parser.add_argument("--backlog-kb", type=int, default=1000, help="of each stream")
    parser.add_argument("--payload-bytes", type=int, default=1024)
    parser.add_argument("--seconds", type=int, default=60)
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
