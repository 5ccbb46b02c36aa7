"""`--move-clients` and `levee site clients`. These servers speak every protocol, so the tests of all are here."""

import asyncio
import json
import re
import socket
import urllib.error

import nats
import pytest
from support import sites
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import Kafka, take, values
from support.kafka_nodes import Node, http
from support.mqtt_clients import CONNACK, DISCONNECT, PUBACK, V3, V5, Raw, connect
from support.sites import site

FROM_EAST, FROM_WEST = (("--from", name, "--all", "--keep-clients", "--yes") for name in ("east", "west"))
MOVE = "--move-clients"
ONLY_EAST = ("clients", "--from", "west", "--to", "east", "--yes")
USE_ANOTHER_SERVER = 0x9C
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled, users: [{user: shop, password: pw}, {
        user: app, password: pw, permissions: {publish: {deny: ["$JS.API.STREAM.UPDATE.>"]}}
      }] }
      OTHER { jetstream: enabled, users: [{user: other, password: pw}] }
      SYS { users: [{user: sys, password: pw}] }
    }
    system_account: SYS
"""


@pytest.fixture
def two_sites(servers):
    east, west = servers.start_sites()
    east.create("orders")
    site(west, "protect", *FROM_EAST)
    return east, west


def login(node, **options):
    """The response to a login and its first PING."""
    with socket.create_connection(("127.0.0.1", node.port), TIMEOUT) as connection:
        connection.sendall(f"CONNECT {json.dumps({'verbose': False, **options})}\r\nPING\r\n".encode())
        return next(line for line in connection.makefile() if line.startswith(("PONG", "-ERR"))).strip()


def moved_to(name):
    return f"-ERR 'the clients of this account have moved to site {name}'"


def is_writable(node, query=""):
    try:
        return node.get(f"/writablez?{query}") == {"status": "ok"}
    except urllib.error.HTTPError as error:
        if error.code != 503:
            raise
        return False


def operate(node, endpoint, **body):
    """An API request on a connection that is named like a command."""

    async def request():
        async with await nats.connect(f"nats://127.0.0.1:{node.port}", name="levee test") as client:
            return await client.request(f"$JS.API.{endpoint}", json.dumps(body).encode(), TIMEOUT)

    return json.loads(asyncio.run(request()).data)


def misdirected(node):
    return [one["cause"] for one in node.get("/problemz")["problems"] if one["kind"] == "clients_misdirected"]


@pytest.mark.parametrize("scheme", ["nats", "ws"])
def test_a_nats_publisher_follows_there_and_back_and_meets_no_fence(two_sites, scheme):
    east, west = two_sites
    site(west, *ONLY_EAST)
    urls = [
        f"{scheme}://127.0.0.1:{node.port if scheme == 'nats' else node.websocket}" for node in (west, east)
    ]
    acks = []

    async def publish(client):
        while True:
            # On a loaded machine, a reply can come too late for the closing connection.
            try:
                reply = await client.request("orders.new", b"", 2, headers={"Nats-Msg-Id": str(len(acks))})
            except TimeoutError:
                continue
            acks.append(json.loads(reply.data))

    async def follow():
        async with await nats.connect(urls, dont_randomize=True, reconnect_time_wait=0.3) as client:
            publisher = asyncio.create_task(publish(client))
            for node, name, flags in ((west, "west", FROM_EAST), (east, "east", FROM_WEST)):
                await asyncio.to_thread(site, node, "switchover", *flags, MOVE)
                await asyncio.to_thread(until, lambda name=name: acks and acks[-1].get("domain") == name)
            publisher.cancel()

    asyncio.run(follow())

    assert [ack.get("seq") for ack in acks] == list(range(1, len(acks) + 1))
    until(lambda: login(west) == moved_to("east"))
    assert (is_writable(east), is_writable(west)) == (True, False)


def test_only_nats_js_is_also_turned_away_with_an_authorization_error(two_sites):
    _, west = two_sites
    site(west, *ONLY_EAST)

    def errors(lang):
        with socket.create_connection(("127.0.0.1", west.port), TIMEOUT) as connection:
            connection.sendall(f"CONNECT {json.dumps({'lang': lang})}\r\n".encode())
            return [
                line.strip().partition(":")[0] for line in connection.makefile() if line.startswith("-ERR")
            ]

    until(lambda: login(west) == moved_to("east"))
    assert errors("java") == [moved_to("east")]
    assert errors("nats.js") == [moved_to("east"), "-ERR 'Authorization Violation"]


def test_zero_loss_mode_turns_around_although_the_application_declares_it_again(two_sites):
    east, west = two_sites
    config = {"name": "paid", "metadata": {"levee.sync_site": "west"}}
    assert "error" not in operate(east, "STREAM.CREATE.paid", **config)
    site(west, "protect", *FROM_EAST)

    for node, flags, standby in ((west, FROM_EAST, "east"), (east, FROM_WEST, "west")):
        site(node, "switchover", *flags, MOVE)

        for endpoint in ("STREAM.CREATE.paid", "STREAM.UPDATE.paid"):
            assert operate(node, endpoint, **config)["config"]["metadata"]["levee.sync_site"] == standby


def test_kafka_clients_return_to_their_bootstrap_servers(two_sites):
    east, west = two_sites
    site(west, *ONLY_EAST)
    kafka = Kafka([east, west])
    kafka.create("paid")
    producer = kafka.producer(enable_idempotence=True)

    def pay(value):
        producer.produce("paid", value)
        assert producer.flush(TIMEOUT) == 0
        assert values(take(consumer, 1)) == [value]

    with kafka.consumer("ledger") as consumer:
        consumer.subscribe(["paid"])
        pay(b"in east")
        consumer.commit(asynchronous=False)
        site(west, "protect", *FROM_EAST)

        site(west, "switchover", *FROM_EAST, MOVE)

        pay(b"in west")
    assert west.count("paid") == 2


def test_mqtt_clients_are_told_the_site_and_keep_their_sessions(two_sites):
    east, west = two_sites
    session = {"flags": 0, "properties": b"\x11\0\0\1\0"}
    dock = Raw.connected(east.mqtt, "dock", V5, **session)
    dock.subscribe("parcels", 1)
    site(west, "protect", *FROM_EAST)

    site(west, "switchover", *FROM_EAST, MOVE)

    kind, body = dock.read()
    assert (kind, body[0]) == (DISCONNECT, USE_ANOTHER_SERVER) and b"moving to site west" in body
    for version, code in ((V3, 3), (V5, USE_ANOTHER_SERVER)):
        kind, body = Raw(east.mqtt, connect("probe", version)).read()
        assert (kind, body[1]) == (CONNACK, code)
    scanner = Raw.connected(west.mqtt, "scanner")
    scanner.publish("parcels", b"one", 1)
    scanner.expect(PUBACK, 1)
    assert Raw.connected(west.mqtt, "dock", V5, **session).message()[2] == b"one"


def test_a_lost_site_turns_clients_away_until_it_has_the_account_back(two_sites):
    east, west = two_sites
    east.kill()
    site(west, "promote", *FROM_EAST, MOVE)
    assert west.publish("orders.new")["seq"] > 1, "the flag leaves a gap"

    east.restart()
    until(lambda: login(east) == moved_to("west") and sites.is_linked(east))
    site(east, "rejoin", *FROM_WEST)
    update = operate(east, "STREAM.UPDATE.orders", name="orders", subjects=["orders.>"])
    assert "no update ends this role" in update["error"]["description"]
    assert login(east, name="levee connect orders (sink)") == moved_to("west")

    assert "east admits clients again" in site(east, "switchover", *FROM_WEST)
    assert (login(east), login(west)) == ("PONG", "PONG")


def test_a_move_lasts_through_a_restart_and_can_be_undone_without_the_other_site(two_sites):
    east, west = two_sites
    site(east, *ONLY_EAST)
    east.kill()

    west.restart()

    assert login(west) == moved_to("east")
    assert "The clients belong to east" in site(west, "status")
    assert "not among the remotes" in site(west, "clients", "--from", "west", "--to", "typo", "-y", expect=1)
    assert "has not confirmed" in site(west, "clients", "--anywhere", "--yes")
    assert login(west) == "PONG"


def test_an_interrupted_switchover_is_canceled_or_run_again(two_sites):
    east, west = two_sites

    def interrupt():
        operate(west, "LEVEE.SITE.PROMOTE.$CLIENTS", clients="moving", to="west", **{"from": "east"})
        until(lambda: "are moving to site west" in login(east))
        assert misdirected(west) and not is_writable(east) and not is_writable(west)

    interrupt()
    site(east, "promote", *FROM_WEST, MOVE)
    assert east.publish("orders.new")["seq"] == 1

    interrupt()
    site(west, "switchover", *FROM_EAST, MOVE)
    assert west.publish("orders.new")["seq"] == 2
    assert "west admits the clients" in site(west, "switchover", *FROM_EAST, MOVE)


def test_a_repeated_failover_admits_the_clients_although_no_stream_is_left_to_promote(two_sites):
    _, west = two_sites
    site(west, "switchover", *FROM_EAST)

    for command in ("promote", "switchover"):
        site(west, *ONLY_EAST)
        site(west, command, *FROM_EAST)
        assert login(west) == "PONG", command


def test_a_stream_that_fails_keeps_no_client_out_when_a_promotion_is_run_again(two_sites):
    east, west = two_sites
    east.create("audit")
    site(west, "protect", *FROM_EAST)
    west.create("overlapping", subjects=["audit.>"])
    east.kill()
    operate(west, "LEVEE.SITE.PROMOTE.$CLIENTS", clients="moving", to="west", **{"from": "east"})
    operate(west, "LEVEE.SITE.PROMOTE.orders", **{"from": "east"})

    site(west, "promote", *FROM_EAST, MOVE, expect=3)

    assert login(west) == "PONG"


def test_an_http_reader_finds_the_last_message_before_a_gap(two_sites):
    east, west = two_sites
    for _ in range(2):
        east.publish("orders.new")
    until(lambda: west.count("orders") == 2)

    site(west, "promote", *FROM_EAST, MOVE)

    with http(west.gateway, "/v1/streams/orders/messages?from=last") as response:
        assert len(json.load(response)["messages"]) == 1


def test_a_file_with_a_persist_mode_or_more_replicas_applies_in_the_new_site(two_sites, tmp_path):
    east, west = two_sites
    file = tmp_path / "streams.yaml"
    file.write_text("streams: {clicks: {persist_mode: async}}")
    east.levee("apply", "-f", file)
    site(west, "protect", *FROM_EAST)
    site(west, "switchover", *FROM_EAST, MOVE)
    file.write_text("streams: {clicks: {persist_mode: async, max_msgs: 5}}")

    assert "keeps its storage and persist_mode" in west.levee("apply", "-f", file)

    assert west.info("clicks")["config"]["max_msgs"] == 5

    file.write_text("streams: {orders: {replicas: 3, consumers: {c: {replicas: 3}}}}")
    west.levee("apply", "-f", file)
    for flags in (["--dry-run"], []):
        output = west.levee("apply", "-f", file, *flags)
        assert output.count(": unchanged") == 2 and "keeps its replicas" in output


def test_the_plan_names_what_stays_and_the_status_counts_who_stays(two_sites):
    east, west = two_sites
    east.create("audit")
    only_orders = ("switchover", "--from", "east", "--stream", "orders", "--yes")
    assert "leave these streams behind in east: audit." in site(west, *only_orders, MOVE, "--dry-run")
    assert (login(east), is_writable(east), is_writable(west)) == ("PONG", True, False)

    site(west, *only_orders)
    for _ in range(2):
        east.with_nats(lambda client: client.publish("orders.new"))

    until(lambda: any("2 clients still write" in cause for cause in misdirected(east)))
    until(lambda: "still gets writes from 2 clients" in site(east, "status"))
    queries = ["", "stream=orders", "stream=audit", "stream=typo", "account=TYPO"]
    assert [query for query in queries if is_writable(east, query)] == ["stream=audit"]


def test_all_servers_turn_away_only_the_accounts_that_moved(servers):
    """East's last server has no JetStream."""
    blocks = sites.links(servers.directory, {"east": ["e1", "e2", "e3"], "west": ["w1"]})
    *east, west = nodes = [Node(servers.directory, name) for name in ("e1", "e2", "e3", "edge", "w1")]
    for node in nodes:
        block = blocks.get(node.name, "").replace("urls:", "accounts: [SHOP, OTHER], urls:")
        peers, name = ([west], "west") if node is west else (east[:3], "east")
        node.configure(peers, top=ACCOUNTS, levee=block, jetstream=f"domain: {name}")
        if not block:
            cluster = re.search(r"cluster \{.*", node.config.read_text())[0]
            ports = f"listen: '127.0.0.1:{node.port}', http: '127.0.0.1:{node.monitoring}'"
            node.config.write_text(f"{ports}, jetstream: disabled\n{cluster}\n{ACCOUNTS}")
        node.start()
        servers.all.append(node)
    for node in nodes:
        node.ready()
    system = ("--all-accounts", "--user", "sys", "--password", "pw")
    sasl = {"sasl_mechanism": "PLAIN", "sasl_username": "shop", "sasl_password": "pw"}
    until(lambda: "config" in east[0].request("$JS.API.STREAM.CREATE.paid", b'{"name":"paid"}', user="shop"))
    until(lambda: '"connected": true' in site(west, "status", "--json", *system, expect=None))
    site(west, "protect", "--from", "east", "--keep-clients", "--yes", *system)
    denied = site(west, *ONLY_EAST, "--user", "app", "--password", "pw", "--timeout", "1s", expect=1)
    assert "permission" in denied
    site(west, *ONLY_EAST, "--user", "shop", "--password", "pw")
    producer = Kafka([*east[:3], west], security_protocol="SASL_PLAINTEXT", **sasl).producer(
        enable_idempotence=True
    )
    producer.produce("paid", b"in east")
    assert producer.flush(TIMEOUT) == 0

    site(west, "switchover", "--all", "--yes", "--user", "shop", "--password", "pw")

    producer.produce("paid", b"in west")
    assert producer.flush(TIMEOUT) == 0
    assert west.api("STREAM.INFO.paid", "shop")["state"]["messages"] == 2
    east[-1].restart()
    for node in east:
        until(lambda node=node: login(node, user="shop", **{"pass": "pw"}) == moved_to("west"))
        assert [login(node, user=user, **{"pass": "pw"}) for user in ("other", "sys")] == ["PONG"] * 2
        assert [is_writable(node, f"account={name}") for name in ("SHOP", "OTHER")] == [False, True]


def test_all_includes_the_clients(servers):
    east, west = servers.start_sites()
    east.create("orders")

    site(west, "protect", "--all", "--yes")
    assert (login(east), login(west)) == ("PONG", moved_to("east"))

    site(west, "switchover", "--all", "--yes")
    assert (login(east), login(west)) == (moved_to("west"), "PONG")
