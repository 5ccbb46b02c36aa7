"""Every kind of problem is caused, seen in the console, in `levee status` and as an alert, and ended."""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import aiohttp
import nats.errors
import pytest
from confluent_kafka import Producer
from pages import region
from playwright.async_api import expect
from servers import ACCOUNTS, Node, cluster_gateway
from support import harness
from support.faults import Link, preloading
from support.harness import TIMEOUT, basic, event, free_port, nats_cli, until
from support.mqtt_clients import PUBACK, Raw
from support.sites import is_linked, links
from watchers import DEPLOY, Prometheus, Watcher

JOBS = {"cluster": 3, "clocks": 3, "slow": 3, "link": 3, "apart": 2, "config": 3}
JOBS |= {"application": 1, "replica": 3, "power": 1, "member": 3, "buses": 2}
JOBS |= dict.fromkeys(
    ["server", "disk", "tier", "east", "west", "edge", "tenant", "mesh", "kafka", "crowded", "memory"], 1
)


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    """One for all tests, because it waits five seconds before its first scrape."""
    prometheus = Prometheus(
        tmp_path_factory.mktemp("prometheus"), {f"levee-{job}": JOBS[job] for job in JOBS}
    )
    yield prometheus
    prometheus.stop()


@pytest.fixture
async def scraped(prometheus, tmp_path):
    """Returns a watcher and the servers of a job, which are not configured yet."""
    everyone = []
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as http:

        def scraped(job, user=None):
            nodes = [Node(tmp_path, f"{job}{number + 1}", http) for number in range(JOBS[job])]
            for node, port in zip(nodes, prometheus.ports[f"levee-{job}"], strict=True):
                node.monitoring = port
                node.configure(nodes)
            everyone.extend(nodes)
            return Watcher(prometheus, f"levee-{job}", nodes[0], user), *nodes

        yield scraped
    for node in everyone:
        if node.process:
            node.kill()
            print(f"--- {node.name}\n{node.log.read_text()[-3000:]}")
    assert not any("panicked" in node.log.read_text() for node in everyone if node.process)


async def run(*nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        await node.ready()


def reword(node, old, new):
    assert old in node.config.read_text()
    node.config.write_text(node.config.read_text().replace(old, new))


def tiering(directory):
    directory.mkdir()
    return f"tiering {{ url: 'file://{directory}', grace_period: 1s }}"


def kafka(host):
    return f"kafka {{ listen: '127.0.0.1:{free_port()}', advertise: '{host}.localhost:9092' }}"


async def fill(node, subject, count, size=100_000):
    client = await node.nats()
    for number in range(count):
        await client.request(subject, f"<{subject} {number}>".encode().ljust(size, b"x"), TIMEOUT)
    await client.close()


def test_the_manual_the_rules_and_these_tests_have_the_same_kinds():
    page = (DEPLOY / "docs/reference/monitoring.md").read_text()
    rows = re.findall(r"^\| (?:error|warning).*", page, re.MULTILINE)
    listed = re.findall(r"`(\w+)`", " ".join(rows))
    ruled = re.findall(r'levee_problem\{kind=~?"([\w|]+)"', (DEPLOY / "monitoring/alerts.yml").read_text())
    calls = " ".join(re.findall(r"\.sees\(.*?\)\n", Path(__file__).read_text(), re.DOTALL))

    assert set(listed) == set("|".join(ruled).split("|")) == set(re.findall(r'(\w+)=f?"', calls))


def test_every_alert_on_the_state_of_a_server_has_a_kind():
    rules = (DEPLOY / "monitoring/alerts.yml").read_text().split("- alert: ")[1:]
    computed = {rule.split()[0] for rule in rules if "levee_problem{" not in rule}
    design = (DEPLOY.parent / "broker/design/operations.md").read_text()
    kinds = dict(re.findall(r"^\| `(Levee\w+)` \| `(\w+)`", design, re.MULTILINE))
    sources = ["base/reports/src/problemz/kinds.rs", "protocols/gateway/src/trigger/problems.rs"]
    defined = "".join((DEPLOY.parent / "broker" / source).read_text() for source in sources)

    only_alerts = ("LeveeConnector", "LeveeMqttClientsRejected", "LeveeKafkaGroupLagging")
    assert set(kinds) == {alert for alert in computed if not alert.startswith(only_alerts)}
    assert [kind for kind in kinds.values() if f'("{kind}", ' not in defined] == []


async def test_problems_are_shown_alike_and_end(scraped, tmp_path, page, sink, clock_ahead):
    """The scenarios run together, because each mostly waits for timeouts and scrapes."""
    async with asyncio.TaskGroup() as scenarios:
        scenarios.create_task(servers_that_fail_or_differ(scraped, tmp_path, page))
        scenarios.create_task(a_wrong_clock(scraped, clock_ahead))
        scenarios.create_task(an_old_transaction_and_a_corrected_clock(scraped, clock_ahead))
        scenarios.create_task(certificates_backups_limits_and_corruption(scraped, tmp_path))
        scenarios.create_task(an_object_store_that_fails_loses_objects_or_is_shared(scraped, tmp_path))
        scenarios.create_task(a_lost_site_a_fenced_stream_and_a_broken_mirror(scraped, tmp_path))
        scenarios.create_task(a_full_stream_and_a_failing_worker(scraped))
        scenarios.create_task(a_full_account_dead_letters_and_a_hook(scraped))
        scenarios.create_task(an_unreachable_cluster(scraped, tmp_path))
        scenarios.create_task(mistakes_in_the_configuration(scraped, tmp_path / "mistakes"))
        scenarios.create_task(triggers_mqtt_and_a_leaf_link(scraped, tmp_path, sink))
        scenarios.create_task(a_bus_whose_leader_has_no_gateway(scraped))


async def test_impaired_servers_are_named_while_streams_work(scraped, tmp_path):
    faults = preloading("faults", tmp_path)
    async with asyncio.TaskGroup() as scenarios:
        scenarios.create_task(a_slow_disk(scraped, faults, tmp_path / "slow-disk"))
        scenarios.create_task(a_broken_and_a_saturated_link(scraped, faults))
        scenarios.create_task(refused_and_slow_clients(scraped))
        scenarios.create_task(a_peer_with_another_store_or_cluster_name(scraped))


async def test_a_lack_of_memory_is_shown_alike_and_ends(scraped):
    watcher, node = scraped("memory")
    node.launcher = ["env", "GOMEMLIMIT=16MiB"]
    await run(node)
    await node.api.create_stream("KEYS", "keys.>")
    client = await node.nats()
    for number in range(4000):
        await client.publish(f"keys.{number}.{'x' * 3000}", b"")
    await client.request("keys.last", b"", TIMEOUT)
    await client.close()
    await watcher.sees(memory_low="largest: KEYS")

    await node.reload(levee="low_memory_refuses_subjects: true")
    await watcher.sees(subjects_refused="so it refuses new subjects")

    await node.api.jetstream("STREAM.DELETE.KEYS")
    await watcher.sees_end("memory_low", "subjects_refused")


async def leader_seen_by(node):
    async with node.http.get(f"http://127.0.0.1:{node.monitoring}/jsz?streams=true") as response:
        accounts = (await response.json()).get("account_details", [])
    streams = (stream for account in accounts for stream in account.get("stream_detail", []))
    return next((stream["cluster"].get("leader") for stream in streams if stream["name"] == "S"), None)


async def run_with_stream_led_by(leader, nodes):
    await run(*nodes)
    await until(lambda: leader.knows(3))
    await leader.api.create_stream("S", "s", num_replicas=3)

    async def leads():
        if await leader_seen_by(leader) == leader.name:
            return True
        await succeeds(leader, "STREAM.LEADER.STEPDOWN.S", {"placement": {"preferred": leader.name}})
        return False

    await until(leads)


async def expect_service(nodes, leaders):
    """Waits until one of `leaders` leads the stream, and a client of each server gets ten acks in a row."""

    async def has_moved():
        return await leader_seen_by(leaders[0]) in [leader.name for leader in leaders]

    async def gets_acks(node):
        client = await node.nats()
        try:
            # The timeout is shorter than one write to the slow disk.
            return [await client.jetstream().publish("s", b"x", timeout=2) for _ in range(10)]
        except nats.errors.Error:
            return False
        finally:
            await client.close()

    await until(has_moved)
    for node in nodes:
        await until(lambda node=node: gets_acks(node))
    assert await has_moved()


async def logs(node, text):
    await until(lambda: text in node.log.read_text())


async def a_slow_disk(scraped, faults, flag):
    watcher, *nodes = scraped("slow")
    slow = nodes[2]
    slow.launcher = [*faults, f"SLOW_DISK_FLAG={flag}"]
    await run_with_stream_led_by(slow, nodes)

    flag.touch()
    await expect_service(nodes, leaders=nodes[:2])
    await watcher.sees(disk_slow="slow3: its disk is slow", disk_outlier="slow3: its disk is much slower")
    assert (await watcher.status())[1] == 3
    await logs(slow, "[WRN] problem disk_slow: server slow3")
    for number in range(3):
        created = await nodes[0].api.create_stream(f"SINGLE{number}", f"single{number}")
        assert created["cluster"]["leader"] != slow.name

    flag.unlink()
    await watcher.sees_end("disk_slow", "disk_outlier")
    await logs(slow, "[INF] problem disk_slow has ended")


async def a_broken_and_a_saturated_link(scraped, faults):
    watcher, *nodes = scraped("link")
    middle, near, far = nodes
    async with Link(faults, near, far) as link:
        await run_with_stream_led_by(far, nodes)
        await middle.api.create_stream("ALONE", "alone", placement={"tags": ["az:3"]})

        link.works.clear()
        await expect_service(nodes, leaders=[middle])
        await watcher.sees(servers_partitioned="link3 runs, but its link with link2 is broken")
        await logs(near, "[WRN] problem servers_partitioned: server link3 runs, but its link with link2")

        async def is_disconnected():
            return 'levee_member_connected{server="link3"} 0' in await near.metrics()

        await until(is_disconnected)
        await asyncio.gather(
            *(shows_no_outage(Watcher(watcher.prometheus, watcher.job, node)) for node in (middle, near))
        )

        link.works.set()
        await watcher.sees_end("servers_partitioned")
        await logs(near, "[INF] problem servers_partitioned has ended")

        link.delay_seconds = 0.35
        await watcher.sees(link_saturated="link3: its link with link2 is saturated")
        await logs(near, "[WRN] problem link_saturated: server link3")
        link.delay_seconds = 0
        await watcher.sees_end("link_saturated")


async def a_peer_with_another_store_or_cluster_name(scraped):
    watcher, *nodes = scraped("apart")
    first, second = nodes
    for node in nodes:
        node.configure([node])
        await run(node)
        await node.api.create_stream("OWN", "own")
        node.kill()
        node.configure(nodes)
    await run(*nodes)
    await watcher.sees(peer_refused="empty store directories")
    assert (await watcher.status())[1] == 3

    second.kill()
    shutil.rmtree(second.store)
    reword(second, "name: C,", "name: D,")
    second.start()
    await watcher.sees(peer_refused="need the same cluster name")

    second.kill()
    second.configure(nodes)
    await run(second)
    await watcher.sees_end("peer_refused")
    await until(lambda: first.knows(2))


async def shows_no_outage(watcher):
    async def names_only_the_link():
        (printed, code), overview = await watcher.status(), await watcher.api.get("overview")
        texts = (printed, json.dumps(overview["problems"]))
        return (
            code == 3
            and "3 of 3 servers online" in printed
            and all(server["online"] for server in overview["servers"])
            and all("ALONE: a broken link cuts it off from the clients of link2" in text for text in texts)
            and not any(word in text for text in texts for word in ("offline", "error"))
        )

    await watcher.until(names_only_the_link, "no outage")


async def refused_and_slow_clients(scraped):
    watcher, node = scraped("crowded")
    node.configure([node], top="max_connections: 4, max_pending: 1MB")
    await run(node)

    clients = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(5)]
    await logs(node, "[WRN] problem connections_refused: server crowded1")
    for _, writer in clients:
        writer.close()
    await watcher.sees(connections_refused="at max_connections")

    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b"CONNECT {}\r\nSUB flood 1\r\nPING\r\n")
    await reader.readuntil(b"PONG")
    publisher = await node.nats()

    async def is_closed():
        await publisher.publish("flood", bytes(900_000))
        return "levee_slow_consumers_total 1" in await node.metrics()

    await until(is_closed)
    await publisher.close()
    writer.close()
    await watcher.lists(slow_consumers="clients closed as slow in the last 10 minutes: 1")
    assert (await watcher.status())[1] == 0


async def servers_that_fail_or_differ(scraped, tmp_path, page):
    watcher, *nodes = scraped("cluster")
    first, second, third = nodes
    tier = tiering(tmp_path / "tier")
    for node in nodes:
        node.configure(nodes, levee=f"{tier}\n{kafka(node.name)}")
    await run(*nodes)
    await until(lambda: first.knows(3))
    await first.api.create_stream("S", "s", num_replicas=3)
    await first.api.create_stream("ALONE", "alone", placement={"tags": ["az:3"]})
    copies = {"src": "original", "dest": "alone"}
    unconfirmed = {"republish": copies, "metadata": {"levee.republish": "unconfirmed"}}
    await first.api.create_stream("ORIGINAL", "original", placement={"tags": ["az:1"]}, **unconfirmed)

    third.kill()
    await fill(first, "original", 1, size=10)
    await watcher.sees(
        copies_waiting="stream ALONE has not confirmed",
        server_offline="server cluster3 is offline",
        stream_unavailable="stream ALONE: all replicas are offline",
        quorum_at_risk="stream S: cluster3 is offline",
    )
    await page.goto(first.console)
    row = region(page, "Problems").get_by_role("listitem").filter(has_text="server cluster3 is offline")
    await expect(row).to_contain_text("LeveeServerDown")
    await expect(row.locator("time")).to_be_visible()

    second.kill()
    await watcher.sees(no_meta_leader="no meta leader", server_unhealthy="contact with a meta leader")

    third.configure(nodes, levee=f"{tiering(tmp_path / 'other')}\n{kafka(first.name)}")
    await run(second, third)
    await watcher.sees_end(*watcher.alerts, healthy=False)
    await watcher.sees(
        tier_settings_differ="server cluster3: its object store is not that of",
        kafka_failing="has the same Kafka address",
    )

    await first.api.jetstream("STREAM.DELETE.ALONE")
    third.kill()
    await until(lambda: succeeds(first, "SERVER.REMOVE", {"peer": "cluster3"}))
    await watcher.sees(
        stream_degraded="stream S: has 2 of 3 replicas", quorum_at_risk="stream S: needs all of its voters"
    )
    await until(
        lambda: succeeds(first, "STREAM.UPDATE.S", {"name": "S", "subjects": ["s"], "num_replicas": 2})
    )
    await watcher.sees_end("stream_degraded", "quorum_at_risk", "tier_settings_differ", "kafka_failing")


async def test_a_possible_loss_is_shown_for_a_day(scraped, tmp_path, page):
    watcher, node = scraped("power")
    await run(node)
    await node.api.create_stream("METRICS", "metrics", metadata={"levee.fsync": "background"})
    await fill(node, "metrics", 100, size=20)

    # Without this file, the server cannot tell the kill from a power cut.
    node.kill()
    (boot,) = node.store.rglob("boot")
    boot.unlink()
    await run(node)

    await watcher.sees(messages_possibly_lost="those with the sequences 101 to 10100, acknowledged between")
    await page.goto(node.console + "#/streams")
    await expect(page.get_by_text("Background sync")).to_be_visible()
    node.kill(signal.SIGTERM)
    await run(node)
    await watcher.lists(messages_possibly_lost="stream METRICS: acknowledged messages may have been lost")

    node.kill(signal.SIGTERM)
    node.launcher = preloading("clock_ahead", tmp_path, f"-DAHEAD_S={25 * 3600}")
    await run(node)
    await watcher.sees_end("messages_possibly_lost")


@pytest.fixture
def clock_ahead(tmp_path):
    """A launcher that sets a server's clock ten minutes ahead."""
    return preloading("clock_ahead", tmp_path)


async def an_old_transaction_and_a_corrected_clock(scraped, clock_ahead):
    (watcher, node), port = scraped("kafka"), free_port()
    node.configure([node], levee=f"kafka {{ listen: '127.0.0.1:{port}' }}")
    await run(node)
    await node.api.create_stream("orders", "orders.>")
    settings = {"transactional.id": "billing", "transaction.timeout.ms": 900_000, "log_level": 2}
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}", **settings})
    await asyncio.to_thread(producer.init_transactions, TIMEOUT)
    producer.begin_transaction()
    producer.produce("orders", b"open")
    assert await asyncio.to_thread(producer.flush, TIMEOUT) == 0

    node.kill()
    node.launcher = clock_ahead
    await run(node)
    await watcher.sees(transaction_blocking="has been open for")

    await asyncio.to_thread(producer.commit_transaction, TIMEOUT)
    await watcher.sees_end("transaction_blocking")

    node.kill()
    node.launcher = []
    await run(node)
    await watcher.sees(stream_time_ahead="stream orders: its time is")
    await logs(node, "[WRN] problem stream_time_ahead")

    # As if the clock had caught up.
    node.kill()
    node.launcher = clock_ahead
    await run(node)
    await watcher.sees_end("stream_time_ahead")


async def a_wrong_clock(scraped, clock_ahead):
    watcher, *nodes = scraped("clocks")
    wrong = nodes[2]
    wrong.launcher = clock_ahead
    nodes[0].start()
    await logs(nodes[0], "Listening for route connections")
    # A server lists its problems before it has any Raft group.
    assert 'kind="no_meta_leader"' in await nodes[0].metrics()
    await run(*nodes[1:])
    await nodes[0].ready()

    await watcher.sees(clock_wrong="s ahead of those of most servers")
    printed, _ = await watcher.status("--json")
    uptimes = {server["name"]: server["uptime"] for server in json.loads(printed)["servers"]}
    assert uptimes[wrong.name] != "0s"

    wrong.kill(signal.SIGTERM)
    wrong.launcher = []
    await run(wrong)
    await watcher.sees_end("clock_wrong")


async def succeeds(node, endpoint, body):
    """Whether a request succeeds, which fails during an election. A repeated removal finds no such server."""
    client = await node.nats()
    try:
        response = json.loads(
            (await client.request(f"$JS.API.{endpoint}", json.dumps(body).encode(), 5)).data
        )
    except TimeoutError:
        return False
    finally:
        await client.close()
    return "error" not in response or response["error"]["err_code"] == 10044


async def insist(node, *command):
    """Repeats a command that gives the object store only two seconds, which a busy machine may exceed."""

    async def is_done():
        with contextlib.suppress(AssertionError):
            return await node.levee(*command, "--yes", "--no-context")

    await until(is_done)


def certificate(directory, name, days):
    """The settings of a self-signed certificate. With 0 days it expires at once."""
    key, request, pem = (directory / f"{name}.{end}" for end in ("key", "csr", "pem"))
    new = ["req", "-new", "-newkey", "ed25519", "-nodes", "-subj", "/CN=n", "-keyout", key, "-out", request]
    extensions = directory / "extensions"
    extensions.write_text("subjectAltName=IP:127.0.0.1")
    sign = ["x509", "-req", "-in", request, "-signkey", key, "-days", str(days), "-extfile", extensions]
    for arguments in (new, [*sign, "-out", pem]):
        subprocess.run(["openssl", *arguments], check=True, capture_output=True)
    return f"tls {{ cert_file: '{pem}', key_file: '{key}' }}"


async def certificates_backups_limits_and_corruption(scraped, tmp_path):
    watcher, node = scraped("server")
    top = f"""
        websocket {{ listen: '127.0.0.1:{free_port()}', {certificate(tmp_path, "soon", 3)} }}
        leafnodes {{ listen: '127.0.0.1:{free_port()}', {certificate(tmp_path, "late", 90)} }}
    """
    node.configure([node], top=top, levee="backup_max_age: 1s")
    reword(node, "jetstream {", "jetstream { max_mem: 1MB,")
    await run(node)
    await node.api.create_stream("S", "s")
    # Large enough to go straight to the value log.
    await fill(node, "s", 2, size=530_000)
    await node.api.create_stream("M", "m", storage="memory")
    await fill(node, "m", 1, size=950_000)
    await until(lambda: succeeds(node, "LEVEE.BACKUP.REPORT", {"is_complete": True}))
    await until(lambda: succeeds(node, "LEVEE.BACKUP.REPORT", {"verified": {"damaged": 2}}))
    await watcher.sees(
        backup_damaged="corrupt objects: 2",
        certificate_expiring="soon.pem expires",
        backup_too_old="for more than 1s",
        storage_limit_near="max_mem",
    )
    assert (await watcher.status())[1] == 0

    await fill(node, "m", 1)
    # The stream that `levee backup restore` begins with.
    origin = {"name": "PART", "external": {"api": "$JS.$IMPORT.API"}}
    metadata = {"levee.standby": "true", "levee.restoring": "b1"}
    await node.api.jetstream("STREAM.CREATE.PART", {"name": "PART", "mirror": origin, "metadata": metadata})
    await watcher.sees(storage_limit_reached="reached max_mem", restore_unfinished="from backup b1")
    await node.api.jetstream("STREAM.DELETE.PART")

    split = {"levee.partitions": "2"}
    await node.api.create_stream("P", "p", max_msgs=5, metadata=split)
    await asyncio.to_thread(nats_cli, node, "backup", "stream", "P~1", tmp_path / "archive")
    await node.api.jetstream("STREAM.UPDATE.P", {"name": "P", "subjects": ["p"], "metadata": split})
    await node.api.jetstream("STREAM.DELETE.P~1")
    await watcher.sees(partition_missing="publishes with their keys fail: P~1")
    # An archive has the limits of its time. `levee backup restore` would give the partition the present ones.
    await asyncio.to_thread(nats_cli, node, "backup", "restore", "stream", tmp_path / "archive")
    await watcher.sees(partitions_differ="the stream's configuration: P~1")
    await node.api.jetstream("STREAM.DELETE.P")

    node.kill(signal.SIGTERM)
    certificate(tmp_path, "late", 0)
    for values in node.store.rglob("*.values"):
        values.write_bytes(values.read_bytes().replace(b"<s 0>x", b"<s 0>y"))
    node.start()
    await until(lambda: node.log.read_text().count("Server is ready") == 2)
    await node.levee("scrub", "--no-context", expect=3)
    await watcher.sees(certificate_expired="late.pem expired", corruption="stream S: server1 is not intact")
    await watcher.lists(corruption_found="checksum failures in the last 60 minutes")

    await node.levee("skip", "S", "--yes", "--no-context")
    await node.api.jetstream("STREAM.DELETE.M")
    await watcher.sees_end("corruption", "storage_limit_near", "storage_limit_reached", healthy=False)
    await node.restart()
    await until(lambda: succeeds(node, "LEVEE.BACKUP.REPORT", {"verified": {"damaged": 0}}))
    await watcher.sees_end(*watcher.alerts)


@pytest.fixture
def small_disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=400m", "levee-tests", disk]
    if subprocess.run(mount, check=False).returncode != 0:
        pytest.skip("a file system can not be mounted; run as root, with the right to mount")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


async def test_a_full_disk(small_disk, scraped):
    watcher, node = scraped("disk")
    node.store = small_disk / "store"
    node.configure([node])
    await run(node)

    with (small_disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(small_disk).free - (30 << 20))
    await watcher.sees(disk_full="stores no new messages", disk_filling="less than 10%")

    (small_disk / "filler").unlink()
    await watcher.sees_end(*watcher.alerts)


async def test_a_replica_with_a_full_disk_does_not_make_its_stream_unavailable(small_disk, scraped):
    watcher, *nodes = scraped("replica")
    full = nodes[2]
    full.store = small_disk / "store"
    full.configure(nodes)
    await run_with_stream_led_by(full, nodes)

    with (small_disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(small_disk).free - (30 << 20))
    await expect_service(nodes, leaders=nodes[:2])

    async def blames_only_the_server():
        problems, _ = await watcher.look()
        kinds = {one["kind"] for one in problems if one["stream"] == "S"}
        # The alerts read each server's own list.
        is_alerted = 'kind="stream_unavailable"' in await full.metrics()
        return "server_unhealthy" in kinds and "stream_unavailable" not in kinds and not is_alerted

    await watcher.until(blames_only_the_server, "only the server is unhealthy")


async def an_object_store_that_fails_loses_objects_or_is_shared(scraped, tmp_path):
    watcher, node = scraped("tier")
    tier = tmp_path / "objects"
    node.configure([node], levee=tiering(tier))
    await run(node)
    await node.api.create_stream("S", "s", metadata={"levee.local_retention": "200KB"})
    await fill(node, "s", 10)

    async def is_uploaded():
        return (await node.api.jetstream("STREAM.INFO.S"))["tier"]["last_seq"] >= 7

    await until(is_uploaded)
    # An upload in flight has a temporary name with a "#".
    finished = [path for path in tier.glob("*/*/*") if "#" not in path.name]
    objects = {path: path.read_bytes() for path in finished if path.parent.name != "claims"}
    for path in objects:
        path.unlink()
    await node.levee("scrub", "--no-context", expect=3)
    await watcher.sees(tier_object_damaged="stream S: the object store has no good copy")
    await node.ready()

    for path, contents in objects.items():
        path.write_bytes(contents)
    tier.rename(tmp_path / "unmounted")
    await fill(node, "s", 10)
    await watcher.sees(tier_unreachable="cannot use the object store", tier_uploads_lagging="can not upload")

    (tmp_path / "unmounted").rename(tier)
    await watcher.sees_end("tier_unreachable", healthy=False)
    # It reads the objects again, and finds nothing to skip.
    await insist(node, "skip", "S")
    await watcher.sees_end(*watcher.alerts)

    node.kill()
    shutil.copytree(node.store.rename(tmp_path / "original"), node.store)
    await run(node)
    await watcher.sees(tier_deletions_suspended="not the only owner")
    await insist(node, "tier", "adopt", "--force")
    await watcher.sees_end("tier_deletions_suspended")

    node.kill()
    shutil.rmtree(node.store)
    (tmp_path / "original").rename(node.store)
    await run(node)
    await watcher.sees(tier_not_owned="another cluster has adopted")
    await insist(node, "tier", "adopt", "--force")
    await watcher.sees_end("tier_not_owned")


async def a_lost_site_a_fenced_stream_and_a_broken_mirror(scraped, tmp_path):
    (of_east, east), (of_west, west) = scraped("east"), scraped("west")
    blocks = links(tmp_path, {"east": ["east1"], "west": ["west1"]})
    for node in (east, west):
        node.configure([node], levee=blocks[node.name])
        reword(node, "jetstream {", f"jetstream {{ domain: {node.name[:-1]},")
    await run(east, west)
    await until(lambda: is_linked(west))
    await east.api.create_stream("S", "s")
    for node in (east, west):
        await node.api.create_stream("NAMESAKE", "namesake")
    await west.api.jetstream("STREAM.CREATE.COPY", {"name": "COPY", "mirror": {"name": "ABSENT"}})
    await until(lambda: succeeds(west, "LEVEE.SITE.PROTECT", {"from": "east"}))
    await of_west.sees(mirror_broken="cannot copy from ABSENT", replication_lagging="NAMESAKE of site east")
    await of_east.sees(stream_unprotected="NAMESAKE: has no standby in site west")

    await west.api.create_stream("ABSENT", "absent")
    await east.api.jetstream("STREAM.DELETE.NAMESAKE")
    await of_west.sees_end(*of_west.alerts)
    await of_east.sees_end("stream_unprotected")

    east.kill(signal.SIGTERM)
    await of_west.sees(link_down="site east is not reachable")
    await west.levee("site", "promote", "--from", "east", "--all", "--keep-clients", "--yes", "--no-context")
    await of_west.sees(stream_unprotected="S: has no standby in site east")
    await run(east)
    await of_east.sees(stream_fenced="stream S: is fenced")
    await fill(east, "s", 1, size=1)
    await of_east.sees(clients_misdirected="1 client still writes")

    await east.levee("site", "rejoin", "--from", "west", "--all", "--keep-clients", "--yes", "--no-context")
    await of_west.sees_end("link_down", "stream_unprotected")
    await of_east.sees_end("stream_fenced")

    await east.levee("site", "protect", "--from", "west", "--stop", "--yes", "--no-context")
    await east.api.jetstream("STREAM.DELETE.S")
    await east.api.create_stream("S", "s")
    await of_east.sees(two_origins="both sites accept writes")
    await east.levee("site", "rejoin", "--from", "west", "--stream", "S", "--yes", "--no-context")
    await of_east.sees_end("two_origins", "clients_misdirected")


async def a_full_stream_and_a_failing_worker(scraped):
    watcher, node = scraped("application")
    await run(node)
    api, client = node.api, await node.nats()
    await api.create_stream("FULL", "full", max_msgs=1, discard="new")
    await api.create_stream("S", "s", max_msgs=1)
    await api.create_stream("DEAD", "dead")
    await api.create_consumer("S", "worker", metadata={"levee.dead_letter": "dead"})
    await fill(node, "s", 4, size=1)
    pull = await client.jetstream().pull_subscribe_bind("worker", "S")
    await (await pull.fetch(timeout=TIMEOUT))[0].term()
    await fill(node, "full", 3, size=1)
    await watcher.sees(
        publishes_refused="stream FULL: has refused 2 publishes: maximum messages exceeded",
        unread_messages_removed="unread messages: 3 for consumer worker",
        consumer_dead_lettering="dead letters: 1 for consumer worker",
    )
    await node.ready()
    await watcher.sees_end(healthy=True)

    await api.jetstream("STREAM.UPDATE.FULL", {"name": "FULL", "subjects": ["full"]})
    await api.jetstream("CONSUMER.DELETE.S.worker")
    await watcher.sees_end(*watcher.alerts)
    await client.close()


async def a_full_account_dead_letters_and_a_hook(scraped):
    watcher, node = scraped("tenant", user="ops")
    top = ACCOUNTS.replace("SHOP { jetstream: enabled", "SHOP { jetstream { max_file: 1MB }")
    node.configure([node], top=top)
    await run(node)
    await node.create("/v1/buses/git", headers=basic("bob"))
    await node.create("/v1/hooks/push", {"bus": "git", "dialect": "gitlab", "secrets": ["s"]}, basic("bob"))
    api, client = await node.login("ann"), await node.nats(user="ann", password="pw")
    await api.create_stream("S", "s")
    await api.create_stream("DEAD", "dead")
    await api.create_consumer("S", "worker", metadata={"levee.dead_letter": "dead"})
    await client.request("s", bytes(600_000), TIMEOUT)
    pull = await client.jetstream().pull_subscribe_bind("worker", "S")
    await (await pull.fetch(timeout=TIMEOUT))[0].term()
    await node.reload(top=top.replace("user: bob", "user: rob"))
    await watcher.sees(
        account_limit_reached="account SHOP has reached its max_file",
        dead_letters_waiting="stream S: consumer worker cannot store",
        hook_suspended="hook push: refuses events",
    )

    await node.reload(top=top.replace("1MB", "2MB"))
    await watcher.sees_end(*watcher.alerts)
    await client.close()


async def mistakes_in_the_configuration(scraped, directory):
    watcher, *nodes = scraped("config", "ops")
    first, second, third = nodes
    # Each server has a copy of the same files, and "foreign" has another authority.
    for name in ("own", "foreign"):
        (directory / name).mkdir(parents=True)
        names = [f"--server={node.name}=127.0.0.1" for node in nodes]
        command = [harness.LEVEE, "certs", *names]
        await asyncio.to_thread(subprocess.run, command, cwd=directory / name, check=True)
    for node in nodes:
        certs = shutil.copytree(directory / "own/certs", directory / node.name)
        own = certs / "main" / node.name
        tls = f"tls {{ cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{certs}/ca.pem' }}"
        node.configure(nodes, top=ACCOUNTS, levee="settings_grace_period: 1s")
        reword(node, "cluster {", f"cluster {{ {tls},")
    correct = {node: node.config.read_text() for node in nodes}
    await run(*nodes)
    for node in nodes:
        await until(lambda node=node: node.knows(3))

    watcher.api = await first.login("ops")
    reword(first, "user: bob, password: pw", "user: bob, password: new")
    (directory / "config2/main/config2.key").unlink()
    shutil.copytree(directory / "foreign/certs", directory / "config3", dirs_exist_ok=True)
    with (directory / "config3/ca.pem").open("a") as authorities:
        authorities.write((directory / "own/certs/ca.pem").read_text())
    for node in nodes:
        node.process.send_signal(signal.SIGHUP)
    await watcher.sees(
        settings_differ="config1: it differs from config2, config3 in: passwords",
        reload_failed=f"{second.name}: a reload failed",
        restart_will_fail="key_file can not be read",
        certificate_unusable=f"{third.name}: at the next connection",
    )
    await watcher.sees_end(healthy=True)

    for node in nodes:
        shutil.copytree(directory / "own/certs", directory / node.name, dirs_exist_ok=True)
        node.config.write_text(correct[node])
        node.process.send_signal(signal.SIGHUP)
    await watcher.sees_end(*watcher.alerts)


@pytest.mark.slow
async def test_a_server_that_lacks_an_account_or_its_cluster_block_names_that(scraped):
    watcher, *nodes = scraped("member", user="ops")
    first, _, third = nodes
    without_bank = re.sub(r" +BANK .*\n", "", ACCOUNTS)
    for node in nodes:
        node.configure(nodes, top=without_bank if node is third else ACCOUNTS)
    await run(*nodes)
    watcher.api = await first.login("ops")
    await watcher.sees(
        settings_differ="member3: account BANK is configured on member1, member2, but not here"
    )

    ann, bob = await first.login("ann"), await first.login("bob")
    for name, tag in (("NEAR", "az:1"), ("FAR", "az:3")):
        await until(lambda name=name, tag=tag: creates(bob, name, placement={"tags": [tag]}))
    await until(lambda: creates(ann, "SHARED", num_replicas=3))
    await watcher.sees(account_missing="member3: account BANK is not configured")
    conditions = {"FAR": "down", "NEAR": "at risk", "SHARED": "working"}
    await watcher.until(lambda: shows_conditions(watcher, conditions), conditions)
    printed, _ = await watcher.status()
    assert printed.endswith("1 stream working, 1 at risk, 1 down.\n")
    assert "no leader" not in printed and "for good" not in printed

    third.kill()
    third.configure([third], top=ACCOUNTS)
    third.start()
    conditions["NEAR"], conditions["SHARED"] = "working", "at risk"
    await watcher.until(lambda: shows_conditions(watcher, conditions), conditions)
    await logs(third, "problem cluster_block_missing")
    alone = Watcher(watcher.prometheus, watcher.job, third, "ops")
    alone.api = await third.login("ops")
    await alone.sees(cluster_block_missing="member3: its configuration has no `cluster` block")
    overview, _ = await alone.look()
    listed = json.loads((await alone.status("--json"))[0])["problem_details"]
    blaming = {"server_offline", "no_meta_leader", "stream_unavailable"}
    assert blaming.isdisjoint(one["kind"] for one in overview + listed)

    third.kill()
    third.configure(nodes, top=ACCOUNTS)
    await run(third)
    watcher.alerts |= alone.alerts
    await watcher.sees_end(*watcher.alerts)


async def creates(api, name, **config):
    """Whether a stream could be created. That fails until the servers that it needs have joined."""
    body = {"endpoint": f"STREAM.CREATE.{name}", "body": {"name": name, "num_replicas": 1, **config}}
    return (await api.request("POST", "jetstream", body)).status == 200


async def shows_conditions(watcher, conditions):
    """Whether `levee status` and the console give each stream this word, and count them alike."""
    status = json.loads((await watcher.status("--json"))[0])
    streams, overview = await watcher.api.get("streams"), await watcher.api.get("overview")
    return status["stream_conditions"] == overview["stream_conditions"] and all(
        {one["name"]: one["condition"] for one in listed} == conditions
        for listed in (status["streams"], streams["items"])
    )


async def an_unreachable_cluster(scraped, tmp_path):
    watcher, node = scraped("mesh")
    other, port = Node(tmp_path, "other", node.http), free_port()
    node.configure([node], top=cluster_gateway("north", free_port(), south=port), jetstream="domain: north")
    harness.Node.configure(other, [other], top=cluster_gateway("south", port), jetstream="domain: south")
    await run(node)
    await node.api.create_stream("S", "s.>")
    await node.api.create_consumer("S", "ledger", metadata={"levee.key": "token:3"})
    await node.api.jetstream("STREAM.UPDATE.S", {"name": "S", "subjects": ["s.*"]})
    await watcher.sees(cluster_gateway_down="south", setting_ineffective="consumer ledger orders nothing")

    await node.api.jetstream("CONSUMER.DELETE.S.ledger")
    other.start()
    try:
        await watcher.sees_end("cluster_gateway_down", "setting_ineffective")
        metrics = (await node.metrics()).splitlines()
        await a_bucket_in_both_clusters(watcher, node, other)
    finally:
        other.kill()
    assert 'levee_cluster_gateway_up{remote_cluster="south"} 1' in metrics


async def a_bucket_in_both_clusters(watcher, node, other):
    await other.ready()
    here, there = await node.nats(), await other.nats()
    # An update is not refused.
    await there.jetstream().add_stream(name="OBJ_files", subjects=["files"])
    await here.jetstream().create_object_store("files")
    await there.jetstream().update_stream(name="OBJ_files", subjects=["$O.files.>"])
    await watcher.sees(bucket_shadowed="cluster south has a bucket of this name")

    await there.jetstream().delete_object_store("files")
    await watcher.sees_end("bucket_shadowed")
    for client in (here, there):
        await client.close()


async def a_bus_whose_leader_has_no_gateway(scraped):
    watcher, *nodes = scraped("buses")
    first, second = nodes
    second.config.write_text(re.sub(r"event_gateway \{[^}]*\}", "", second.config.read_text()))
    await run(*nodes)
    stream = {"subjects": ["bus.orders.>"], "placement": {"tags": ["az:2"]}}
    await until(lambda: succeeds(first, "STREAM.CREATE.S", {"name": "S", **stream}))
    await first.create("/v1/buses/orders", {"stream": "S"})
    await first.create("/v1/buses/orders/triggers/t", {"sink": f"http://127.0.0.1:{free_port()}"})
    await watcher.sees(triggers_not_running="buses2 leads its stream, and has no event_gateway")

    second.kill()
    second.configure(nodes)
    await run(second)
    await watcher.sees_end(*watcher.alerts)


async def mqtt_connect(port):
    """Connects as ann with MQTT 3.1.1, and returns the code of CONNACK with the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    body = b"\0\4MQTT\4\xc2\0\0" + b"\0\5meter" + b"\0\3ann" + b"\0\2pw"
    writer.write(bytes([0x10, len(body)]) + body)
    return (await reader.readexactly(4))[3], reader, writer


async def triggers_mqtt_and_a_leaf_link(scraped, tmp_path, sink):
    watcher, node = scraped("edge", user="ops")
    hub, mqtt, leaf = harness.Node(tmp_path, "hub", node.http), free_port(), free_port()
    far = free_port()
    hub.configure(
        [hub], top=f"leafnodes {{ listen: '127.0.0.1:{leaf}' }}, mqtt {{ listen: '127.0.0.1:{far}' }}"
    )
    top = f"""{ACCOUNTS}
        mqtt {{ listen: '127.0.0.1:{mqtt}' }}
        leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{leaf}', account: BANK }}] }}
    """
    node.configure(
        [node], top=top.replace("SHOP { jetstream: enabled", "SHOP { jetstream { max_streams: 2 }")
    )
    await run(node)
    sink.respond = lambda delivery: 422
    await node.create("/v1/buses/orders", headers=basic("ann"))
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url}, basic("ann"))
    await node.send(event(1), headers=basic("ann"))
    await watcher.sees(trigger_failing="billing of bus orders: its events become dead letters")
    code, _, writer = await mqtt_connect(mqtt)
    writer.close()
    assert code != 0
    await watcher.sees(mqtt_failing="maximum number of streams", leaf_link_down=f"127.0.0.1:{leaf} is down")

    async def seen_by(user):
        problems = (await (await node.login(user)).get("overview"))["problems"]
        assert "127.0.0.1" not in json.dumps(problems)
        return sorted(problem["kind"] for problem in problems if problem["account"])

    assert await seen_by("ann") == ["mqtt_failing", "trigger_failing"]
    assert await seen_by("bob") == ["leaf_link_down"]
    assert await seen_by("clerk") == []

    await node.reload(top=top.replace("user: ann", "user: anna"))
    await watcher.sees(trigger_suspended="billing of bus orders: is suspended")

    await node.reload(top=top)
    sink.respond = lambda delivery: 204
    await node.send(event(2), headers=basic("ann"))
    code, reader, writer = await mqtt_connect(mqtt)
    assert code == 0
    # SUBSCRIBE to "t" and a PUBLISH to it, answered by SUBACK and that message.
    writer.write(b"\x82\6\0\1\0\1t\0" + b"\x30\4\0\1tx")
    await reader.readexactly(5 + 6)
    hub.start()
    try:
        await watcher.sees_end(*watcher.alerts)
        await watcher.lists(trigger_dead_lettering="billing of bus orders: an event became a dead letter")
        metrics = (await node.metrics()).splitlines()
        # A PUBLISH to "t" with QoS 1 and 2 MiB.
        writer.write(b"\x32\x80\x80\x80\1\0\1t\0\1" + bytes((2 << 20) - 5))
        await node.create("/v1/buses/meters", headers=basic("bob"))
        device = Raw.connected(far, "device")

        async def has_crossed():
            device.publish("bus/meters/a", b"", 1)
            device.expect(PUBACK, 1)
            return (await node.get("/v1/streams/BUS_meters/messages", basic("bob")))["messages"]

        await until(has_crossed)
        device.close()
        await watcher.sees(mqtt_messages_refused="exceed the max_payload", mqtt_unconfirmed="bus meters gets")
    finally:
        hub.kill()
        writer.close()
    for name in ("connections", "received_msgs_total", "sent_msgs_total"):
        assert f'levee_mqtt_{name}{{account="SHOP"}} 1' in metrics
    assert 'levee_mqtt_disconnects_total{reason="Storage Failure"} 1' in metrics
    assert f'levee_leaf_remote_up{{account="BANK",hub="127.0.0.1:{leaf}"}} 1' in metrics
    assert "levee_leaf_links 1" in metrics
