"""A network of the test's own, in which the packets of some ports can vanish, as after a power cut."""

import os
import subprocess
import sys

import pytest

from shop.cluster import execute

WITHIN = "LEVEE_TESTS_WITHIN_NETWORK"
UNSHARE = ["unshare", "--net", "--map-root-user"]
# A blackhole route would fail a connect at once. So the rules lead to a device whose other end ignores all it gets.
SETUP = """
    ip link set lo up
    ip link add name void type veth peer name void-end
    ip address add 192.0.2.1/32 dev void  # with only IPv6 addresses, getaddrinfo would refuse 127.0.0.1
    ip link set void arp off up
    ip link set void-end up
    echo 1 > /proc/sys/net/ipv4/conf/void/route_localnet
    ip route add default dev void table 100
    ip rule add pref 100 lookup local
    ip rule del pref 0
    exec "$@"
"""
DROP = ["pref", "10", "lookup", "100"]


def is_within():
    return WITHIN in os.environ


def run_within(request, directory):
    """Runs the calling test again, in such a network."""
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("a network namespace can not be made; run as root, or allow user namespaces")
    test = f"{request.path}::{request.node.name}"
    again = [sys.executable, "-B", "-m", "pytest", "-s", "--basetemp", directory / "within", test]
    subprocess.run([*UNSHARE, "sh", "-ec", SETUP, "-", *again], env=os.environ | {WITHIN: "1"}, check=True)


async def drop(ports):
    await change("add", ports)


async def mend(ports):
    await change("del", ports)


async def change(verb, ports):
    assert is_within(), "this would change the machine's own network"
    for port in ports:
        for end in ("sport", "dport"):
            await execute("ip", "rule", verb, end, str(port), *DROP)
