"""Passwords, unknown clusters, TLS and operator mode."""

import asyncio
import base64
import contextlib
import json
import os
import ssl

from clusters import NATS_CLI, join, meshed, run
from support.harness import LEVEE, until
from traffic import PATIENCE, sync

PASSWORD = "a-long-gateway-password"
HASH = "$2a$04$X.F2wMxK7R2nWIw//rsWkeybks3AmJJnZDKnbgegnnM4wimlbQV/y"


def authorization(password):
    return f"authorization {{ user: gw, password: '{password}' }}"


async def assert_messages_cross(*clusters):
    clients = [await cluster[0].client() for cluster in clusters]
    for client in clients:
        await sync(client, *clients)


async def connection_ids(node):
    return {name: connection["cid"] for name, connection in (await node.outbound()).items()}


async def test_a_password_may_be_plain_or_hashed(servers):
    clusters = servers.cluster("east"), servers.cluster("west"), servers.cluster("north", "nats")
    for cluster, password in zip(clusters, (PASSWORD, HASH, HASH), strict=True):
        cluster[0].configure(gateway=authorization(password))

    await join(*clusters, login=f"gw:{PASSWORD}@")

    await assert_messages_cross(*clusters)
    for node in (*clusters[0], *clusters[1]):
        reports = [json.dumps(await node.report(path)) for path in ("/varz", "/gatewayz")]
        assert PASSWORD not in "".join(reports) + node.log.read_text()


async def test_a_wrong_password_is_a_problem_until_a_reload_corrects_it(servers):
    east, west = servers.cluster("east"), servers.cluster("west")
    node = east[0]
    west.start(dials=[east], login="gw:east@", gateway=authorization(HASH))
    await west.ready()
    east.start(dials=[west], login="gw:mistyped@", gateway=authorization("east"))
    await east.ready()

    async def is_refused():
        problems = await node.problems("cluster_gateway_down")
        return any(one["remote_cluster"] == "west" and "authoriz" in one["cause"].lower() for one in problems)

    async def is_well():
        return not await node.problems("cluster_gateway_down")

    await until(is_refused)
    assert "east" not in (await west[0].report("/gatewayz"))["inbound_gateways"]
    assert "mistyped" not in json.dumps(await node.problems()) + node.log.read_text()

    await node.reload(login=f"gw:{PASSWORD}@")
    await assert_messages_cross(east, west)
    await until(is_well)

    unaffected = await connection_ids(west[0])
    await west[0].reload(gateway=authorization("changed"))
    await until(is_refused)
    assert await node.misses(west)
    assert await connection_ids(west[0]) == unaffected

    await node.reload(login="gw:changed@")
    await assert_messages_cross(east, west)
    await until(is_well)


async def test_a_cluster_can_reject_those_that_it_does_not_list(servers):
    east, west, north = servers.cluster("east"), servers.cluster("west"), servers.cluster("north", "nats")
    east.start(dials=[west], gateway="reject_unknown_cluster: true")
    west.start(dials=[east])
    north.start(dials=[east, west])
    await meshed(east, west)
    await meshed(west, north)

    # It has been refused if it dials again.
    await until(lambda: north[0].log.read_text().count('Creating outbound gateway connection to "east"') > 1)

    await assert_messages_cross(east, west)
    report = await east[0].report("/gatewayz")
    assert set(report["outbound_gateways"]) == set(report["inbound_gateways"]) == {"west"}


async def test_a_server_without_the_block_is_a_problem(incomplete):
    east, _ = incomplete
    await east.ready()

    async def is_reported():
        problems = [problem for node in east for problem in await node.problems("cluster_gateway_down")]
        return any(east[1].name in f"{problem.get('server')} {problem['cause']}" for problem in problems)

    await until(is_reported)


async def certify(directory, node, *flags):
    """Makes a certificate, and returns the paths of it, of its key and of the CA."""
    await run(LEVEE, "certs", "--dir", directory, "--site", node.cluster.name, "--server", node.name, *flags)
    own = directory / node.cluster.name / node.name
    return own.with_suffix(".pem"), own.with_suffix(".key"), directory / "ca.pem"


async def certificate_of(node, ca, *identity):
    """What the port presents, or None if it refuses the identity."""
    context = ssl.create_default_context(cafile=ca)
    if identity:
        context.load_cert_chain(*identity)
    with contextlib.suppress(ssl.SSLError, ConnectionError):
        reader, writer = await asyncio.open_connection("127.0.0.1", node.gateway, ssl=context)
        with contextlib.closing(writer):
            presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            # With TLS 1.3, a refusal follows the handshake.
            if (await asyncio.wait_for(reader.readline(), PATIENCE)).startswith(b"INFO "):
                return presented
    return None


async def test_tls_is_mutual_and_certificates_are_renewed_without_a_restart(servers):
    clusters = servers.cluster("east"), servers.cluster("west"), servers.cluster("north", "nats")
    (east,), (west,), (north,) = clusters
    directory, files = servers.directory / "certs", {}
    for node in (east, west, north):
        cert, key, ca = files[node] = await certify(directory, node)
        node.configure(gateway=f"tls {{ cert_file: '{cert}', key_file: '{key}', ca_file: '{ca}' }}")
    stranger = await certify(servers.directory / "other", west)

    await join(*clusters)

    await assert_messages_cross(*clusters)
    assert all(connection["tls_version"] for connection in (await east.outbound()).values())
    assert await certificate_of(east, ca) is None
    assert await certificate_of(east, ca, *stranger[:2]) is None
    old = await certificate_of(east, ca, *files[west][:2])
    assert old == ssl.PEM_cert_to_DER_cert(files[east][0].read_text())

    connections = [await connection_ids(node) for node in (east, west, north)]
    await certify(directory, east, "--force")
    await east.reload()

    async def is_renewed():
        return await certificate_of(east, ca, *files[west][:2]) not in (old, None)

    await until(is_renewed)
    assert [await connection_ids(node) for node in (east, west, north)] == connections


async def test_a_pushed_account_reaches_every_cluster(servers):
    home = servers.directory
    environment = os.environ | {"XDG_DATA_HOME": str(home), "XDG_CONFIG_HOME": str(home)}

    async def auth(*arguments):
        await run(NATS_CLI, "auth", *arguments, env=environment)

    await auth("operator", "add", "acme")
    await auth("user", "add", "admin", "SYSTEM", "--defaults", "--credential", home / "admin.creds")
    await auth("account", "add", "shop", "--defaults")
    await auth("user", "add", "ann", "shop", "--defaults", "--credential", home / "ann.creds")
    store = home / "nats/nsc/stores/acme"
    system, shop = ((store / f"accounts/{name}/{name}.jwt").read_text() for name in ("SYSTEM", "shop"))
    clusters = servers.cluster("east"), servers.cluster("west"), servers.cluster("north", "nats")
    (east,), (west,), (north,) = clusters
    for node in (east, west, north):
        resolver = f"resolver {{ type: full, dir: '{node.store}' }}"
        preload = f"resolver_preload {{ {subject_of(system)}: '{system}' }}"
        node.configure(accounts=f"operator: '{store}/acme.jwt'\n{resolver}\n{preload}")
    await join(*clusters)
    update = "$SYS.REQ.CLAIMS.UPDATE"
    for other in clusters[1:]:
        await until(lambda other=other: east.knows(other, update))

    responses = await east.cli(
        "--creds", home / "admin.creds", "request", update, shop, "--replies=3", "--raw"
    )

    assert sorted(json.loads(line)["server"]["name"] for line in responses.split("\n") if line) == sorted(
        node.name for node in (east, west, north)
    )
    for node in (east, west, north):
        assert (node.store / f"{subject_of(shop)}.jwt").read_text() == shop

    # The account is newer than the connections, and its interest crosses them too.
    ann = ("--creds", home / "ann.creds")
    for here, there in ((north, west), (east, north)):
        async with asyncio.TaskGroup() as tasks:
            received = tasks.create_task(there.cli(*ann, "subscribe", there.name, "--count=1", "--raw"))
            await until(lambda here=here, there=there: here.knows(there.cluster, there.name))
            await here.cli(*ann, "publish", there.name, "hello")
        assert received.result().strip() == "hello"


def subject_of(jwt):
    return json.loads(base64.urlsafe_b64decode(jwt.split(".")[1] + "=="))["sub"]
