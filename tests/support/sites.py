"""Two linked sites of real servers."""

import asyncio
import json
import subprocess

from support.harness import LEVEE, TIMEOUT, free_port


class Relay(asyncio.DatagramProtocol):
    """Carries the link from one server of west, which dials, to one of east."""

    def __init__(self, east_port):
        self.east, self.west, self.is_up = ("127.0.0.1", east_port), None, True

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, sender):
        if sender != self.east:
            self.west = sender
        if self.is_up:
            self.transport.sendto(data, self.west if sender == self.east else self.east)


def links(directory, sites):
    """The `links` block of each server, by name. `sites` has the servers' names by site."""
    ports = {name: free_port() for names in sites.values() for name in names}
    blocks = {}
    for (site, names), (other, remotes) in zip(sites.items(), reversed(sites.items()), strict=True):
        servers = [word for name in names for word in ("--server", name)]
        command = [LEVEE, "certs", "--dir", directory / "certs", "--site", site, *servers]
        subprocess.run(command, check=True, capture_output=True)
        urls = json.dumps([f"quic://127.0.0.1:{ports[name]}" for name in remotes])
        for name in names:
            own, ca = directory / "certs" / site / name, directory / "certs" / "ca.pem"
            blocks[name] = f"""links {{
                listen: '127.0.0.1:{ports[name]}'
                tls {{ cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{ca}' }}
                remotes: [{{ site: {other}, urls: {urls} }}]
            }}"""
    return blocks


def site(node, *arguments, expect=0):
    """Runs `levee site` against a server, and returns all that it printed."""
    command = [LEVEE, "site", *arguments, "-s", f"nats://127.0.0.1:{node.port}", "--no-context"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert expect in (None, done.returncode), done.stdout + done.stderr
    return done.stdout + done.stderr


def is_linked(node):
    return '"connected": true' in site(node, "status", "--json", expect=None)
