"""While the first name server is down, each lookup takes longer than a connection may."""

from clusters import run
from support.faults import preloading
from support.harness import LEVEE, until


async def test_slow_lookups_hold_up_no_route_gateway_or_leaf_link(servers):
    east, west, (edge,) = servers.cluster("east", size=2), servers.cluster("west"), servers.cluster("edge")
    certs = servers.directory / "certs"
    names = [f"--server={node.name}=localhost,127.0.0.1" for node in east]
    await run(LEVEE, "certs", "--dir", certs, "--site", "east", *names)
    for node in east:
        node.configure(dials=[west])
    hub = f"127.0.0.1:{west[0].leaf}"
    west[0].configure(top=f"leafnodes {{ listen: '{hub}' }}")
    remote = f"{{ url: 'nats://shop:pw@localhost:{west[0].leaf}', account: SHOP }}"
    edge.configure(gateway=None, top=f"leafnodes {{ remotes: [{remote}] }}")
    launcher = [*preloading("faults", servers.directory), "SLOW_NAME=localhost"]

    for node in (*west, *east, edge):
        own = certs / "east" / node.name
        tls = f"tls {{ cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{certs}/ca.pem' }}"
        text = node.config.read_text().replace("nats://127.0.0.1", "nats://localhost")
        node.config.write_text(text.replace("routes:", f"{tls}, routes:"))
        node.launcher = launcher
        node.start()
    for node in (*east, edge):
        await node.ready()

    async def has(node, path, field):
        return (await node.report(path))[field]

    await until(lambda: has(east[0], "/routez", "num_routes"))
    await until(lambda: east[0].reaches(west))
    await until(lambda: has(edge, "/leafz", "leafs"))
