"""The pages of the tier, backups, leaf links, clusters, Kafka, accounts, clients and a server's figures."""

import asyncio
import re
import subprocess

from pages import fact, go, log_in, region, rows
from playwright.async_api import expect
from servers import ACCOUNTS, Node, cluster_gateway
from support.harness import LEVEE, free_port


async def test_the_tier_and_the_last_backup_are_shown(start, page, nats, tmp_path):
    (tmp_path / "tier").mkdir()
    node = await start(levee=f"tiering {{ url: 'file://{tmp_path}/tier' }}")
    await node.api.create_stream("PLAIN", "plain")
    await node.api.create_stream("OLD", "old", metadata={"levee.local_retention": "1KB"})
    js = (await nats(node)).jetstream(timeout=60)
    await js.publish("old", b"needle")
    for _ in range(4):
        await js.publish("old", b"x" * 500_000)

    await page.goto(node.console + "#/storage")
    await expect(rows(page, "Tier")).to_contain_text([f"n1Ownerfile://{tmp_path}/tier"])
    await expect(rows(page, "Tiered streams")).to_contain_text(["OLD"])
    await expect(region(page, "Backups")).to_contain_text("No backup of all accounts")
    (tmp_path / "key").write_text("0123456789abcdef" * 4)
    await node.levee("backup", "create", "--to", tmp_path / "backups", "--key-file", tmp_path / "key")
    await expect(region(page, "Backups")).to_contain_text(re.compile("(just now|ago) ?at 2"))

    await page.get_by_role("link", name="OLD").click()
    await expect(fact(page, "Local retention")).to_have_text("1KB")
    await expect(fact(page, "In the object store")).to_contain_text(re.compile(r"iB in \d+ object"))
    await expect(fact(page, "Uploaded up to")).to_contain_text("#")
    found = await node.api.get("messages", stream="OLD", payload="needle")
    assert [message["seq"] for message in found["messages"]] == [1]


async def test_kafka_topics_and_groups_are_shown_to_their_account(start, page):
    address = f"127.0.0.1:{free_port()}"
    node = await start(top=ACCOUNTS, levee=f"kafka {{ listen: '{address}', no_auth_user: ann }}")
    ann, bob = await node.login("ann"), await node.login("bob")
    await ann.create_stream("shop:paid", "paid", metadata={"levee.partitions": "2"})
    produce = "-P -t shop.paid -p 1"
    for arguments in (produce, "-G <billing> -X auto.offset.reset=earliest -e shop.paid", produce):
        command = ["kcat", "-b", address, *arguments.split()]
        await asyncio.to_thread(subprocess.run, command, input=b"a\nb\nc\n", timeout=60, check=True)

    await page.goto(node.console + "#/kafka")
    await log_in(page, "ops")

    await expect(rows(page, "Topics").locator("td")).to_contain_text(["shop.paid", "SHOP", "2", "6"])
    await page.get_by_role("link", name="Consumer groups").click()
    await expect(rows(page, "Consumer groups")).to_have_text(["<billing>SHOPEmptyclassic033 in shop.paid"])
    await page.get_by_role("link", name="3 in shop.paid").click()
    await expect(rows(page, "Partitions")).to_contain_text(["0shop:paid~0n1000", "1shop:paid~1n1066"])
    assert (await ann.names("kafka/topics"), await ann.names("kafka/groups")) == (
        ["shop.paid"],
        ["<billing>"],
    )
    assert (await bob.names("kafka/topics"), await bob.names("kafka/groups")) == ([], [])


async def test_leaf_links_accounts_and_subscriptions_are_shown(start, page, nats, tmp_path):
    leaf_port, mqtt_port = free_port(), free_port()
    accounts = ACCOUNTS.replace("SHOP { jetstream: enabled", "SHOP { jetstream { max_streams: 5 }")
    ports = f"leafnodes {{ listen: '127.0.0.1:{leaf_port}' }}, mqtt {{ listen: '127.0.0.1:{mqtt_port}' }}"
    hub = await start(top=accounts + ports)
    leaf = Node(tmp_path, "edge", hub.http)
    leaf.configure([leaf], top=f"leafnodes {{ remotes: [{{ url: 'nats://ann:pw@127.0.0.1:{leaf_port}' }}] }}")
    leaf.start()
    _, device = await asyncio.open_connection("127.0.0.1", mqtt_port)
    try:
        connect = b"\x00\x04MQTT\x04\xc2\x00\x00" + b"\x00\x09<sensor7>" + b"\x00\x03bob" + b"\x00\x02pw"
        device.write(bytes([0x10, len(connect)]) + connect + b"\x82\x08\x00\x01\x00\x03a/b\x00")
        till = await nats(hub, "ann", name="till")
        await till.subscribe("orders.<b", queue="workers")
        await (await hub.login("ann")).create_stream("ORDERS", "orders.>")
        await page.goto(hub.console + "#/leaves")
        await log_in(page, "ops")

        await expect(rows(page, "Leaf links")).to_contain_text([re.compile("edge.*Leafn1SHOP")])
        await go(page, "Accounts")
        await expect(rows(page, "Accounts").filter(has_text="OPS")).to_contain_text("System")
        shop = rows(page, "Accounts").filter(has_text="SHOP").locator("td")
        await expect(shop).to_contain_text(["SHOP", "1", "1", "1 of 5"])
        await go(page, "Clients", "till")
        await expect(rows(page, "Subscriptions")).to_have_text(["orders.<bworkers0"])
        await go(page, "Clients", "<sensor7>")
        await expect(rows(page, "Subscriptions")).to_contain_text(["a.b"])

        ann, bob = await hub.login("ann"), await hub.login("bob")
        assert (await ann.names("leaves"), await bob.names("leaves")) == (["edge"], [])
    finally:
        device.close()
        leaf.kill()


async def test_other_clusters_are_shown_to_operators(start, page, tmp_path):
    port = free_port()
    east = await start(
        top=ACCOUNTS + cluster_gateway("east", free_port(), west=port), jetstream="domain: east"
    )
    west = Node(tmp_path, "w1", east.http)
    west.configure([west], top=ACCOUNTS + cluster_gateway("west", port), jetstream="domain: west")
    await page.goto(east.console + "#/clusters")
    await log_in(page, "ops")
    cells = rows(page, "Other clusters").locator("td")

    await expect(cells).to_contain_text(["west", "n1", "Down", re.compile("[a-z]+ [a-z]+")])
    west.start()
    try:
        await expect(cells).to_contain_text(["west", "n1", "Connected", f"w1127.0.0.1:{port}"])
        inbound = cells.nth(6)
        await expect(inbound).to_have_text("1")
        (seen_by_west,) = (await west.api.get("clusters"))["items"]
    finally:
        west.kill()

    assert (seen_by_west["name"], seen_by_west["configured"]) == ("east", False)
    await (await east.login("ann")).get("clusters", expect=403)


async def test_a_server_shows_its_cpu_memory_and_certificates(start, page, tmp_path):
    command = [LEVEE, "certs", "--dir", tmp_path / "certs", "--server", "n1", "--days", "10"]
    await asyncio.to_thread(subprocess.run, command, check=True)
    (pem,) = (tmp_path / "certs").rglob("n1.pem")
    node = await start(top=f"tls {{ cert_file: '{pem}', key_file: '{pem.with_suffix('.key')}' }}")

    await page.goto(node.console)

    cells = rows(page, "Servers").locator("td")
    await expect(cells).to_contain_text(
        [re.compile(r"^\d+%$"), re.compile(r"^[\d.]+ [MG]iB$"), "9 d 23 h left"]
    )
    await expect(page.get_by_text("9 d 23 h left", exact=True)).to_have_attribute(
        "title", re.compile("n1.pem: 2")
    )
