"""What pulls, acks, pins and last deliveries survive when servers stop, hang or crash."""

import asyncio
import json
import signal

import aiohttp
import pytest
from nats.errors import NoRespondersError
from support.harness import TIMEOUT, Node, free_port, freeze, until
from test_programs import api, make_leader

SECOND = 10**9
LONG = 3600 * SECOND
GRACE = {"levee.disconnect_grace": "200ms"}
API_CROSSES_LINKS = "default_js_domain { '$G': '' }"


class Servers:
    def __init__(self, directory, http):
        self.nodes = [Node(directory, f"n{number}", http) for number in (1, 2, 3)]
        self.extra, self.leaf_ports = (Node(directory, "extra", http), [free_port() for _ in self.nodes])
        self.clients = []

    async def start(self):
        for node, port in zip(self.nodes, self.leaf_ports):
            top = (
                f"{API_CROSSES_LINKS}, server_tags: [{node.name}], leafnodes {{ listen: '127.0.0.1:{port}' }}"
            )
            top += ", lame_duck_grace_period: '100ms'"
            node.configure(self.nodes, top=top, levee="balance_leaders: false, failure_timeout: '10s'")
            node.start()
        for node in self.nodes:
            await node.ready()
        self.client = await self.connect(self.nodes[0])

    async def start_extra(self, block):
        """Starts a server without JetStream."""
        extra = self.extra
        ports = f"listen: '127.0.0.1:{extra.port}', http: '127.0.0.1:{extra.monitoring}'"
        extra.config.write_text(f"server_name: extra, jetstream: false, {ports}\n{block}")
        extra.start()
        await extra.ready()
        await insist(extra, "STREAM.INFO.ORDERS")
        return extra

    async def connect(self, node):
        self.clients.append(await node.nats(connect_timeout=TIMEOUT))
        return self.clients[-1]

    async def create(self, name="ORDERS", stream=None, **consumer):
        await insist(
            self.nodes[0], f"STREAM.CREATE.{name}", {"name": name, "num_replicas": 3, **(stream or {})}
        )
        config = {"durable_name": "work", "ack_policy": "explicit", "ack_wait": LONG, **consumer}
        await insist(self.nodes[0], f"CONSUMER.CREATE.{name}.work", {"stream_name": name, "config": config})

    async def store(self, *bodies, stream="ORDERS"):
        js = self.client.jetstream(timeout=TIMEOUT)
        await asyncio.gather(*(js.publish(stream, str(body).encode()) for body in bodies))

    async def forget(self, inbox):
        """Waits until no server knows a subscriber of the inbox."""
        for node in self.nodes:
            client = await self.connect(node)

            async def is_unknown(client=client):
                (outcome,) = await asyncio.gather(client.request(inbox.subject), return_exceptions=True)
                return isinstance(outcome, NoRespondersError)

            await until(is_unknown)

    async def shows(self, field, value):
        async def has_value():
            return (await api(self.nodes[0], "CONSUMER.INFO.ORDERS.work")).get(field) == value

        await until(has_value)


@pytest.fixture
async def servers(tmp_path):
    async with aiohttp.ClientSession() as http:
        servers = Servers(tmp_path, http)
        try:
            await servers.start()
            yield servers
        finally:
            await asyncio.gather(*(client.close() for client in servers.clients), return_exceptions=True)
            for node in filter(lambda node: node.process, [*servers.nodes, servers.extra]):
                node.kill()
                print(f"--- {node.name}\n{node.log.read_text()[-1500:]}")


async def insist(node, subject, body=None):
    async def succeeds():
        return "config" in await api(node, subject, body)

    await until(succeeds)


async def stop(node):
    await asyncio.to_thread(node.kill, signal.SIGTERM)


async def start(node):
    node.start()
    await node.ready()


async def pull(client, stream="ORDERS", **request):
    inbox = await client.subscribe(client.new_inbox())
    await client.publish(
        f"$JS.API.CONSUMER.MSG.NEXT.{stream}.work", json.dumps(request).encode(), inbox.subject
    )
    await client.flush(TIMEOUT)
    return inbox


async def receive(inbox):
    """The next payload, or the next status other than a heartbeat."""
    while True:
        message = await inbox.next_msg(TIMEOUT)
        if message.data:
            return message.data.decode()
        if (status := message.headers["Status"]) != "100":
            return f"{status} {message.headers.get('Description', '')}".splitlines()[0].strip()


def only_on(node, **more):
    return {"num_replicas": 1, "placement": {"tags": [node.name]}, **more}


async def test_a_stream_without_a_leader_does_not_look_empty_and_gets_its_acks_later(servers):
    holder, client = servers.nodes[1], servers.client
    await servers.create(stream=only_on(holder))
    await servers.create("PARTS", only_on(holder, metadata={"levee.partitions": "2"}))
    await servers.store(1, 2, 3)
    inbox = await pull(client, batch=2)
    first, second = [await inbox.next_msg(TIMEOUT) for _ in range(2)]

    await first.ack()
    await stop(holder)

    requests = [
        {"expires": SECOND},
        {"no_wait": True},
        {"batch": 1},
        {"expires": LONG, "idle_heartbeat": SECOND},
    ]
    inboxes = [
        await pull(client, stream, **request) for request in requests for stream in ("ORDERS", "PARTS")
    ]
    assert [await receive(inbox) for inbox in inboxes] == ["503"] * 8
    for stream in "ORDERS", "PARTS":
        # The request of nats-jetstream, whose `messages()` would end at 503.
        status = await (await pull(client, stream, batch=7, expires=SECOND, no_wait=False)).next_msg(TIMEOUT)
        assert (status.headers["Status"], status.headers["Nats-Pending-Messages"]) == ("409", "7")
    await second.ack()
    await start(holder)
    assert [await receive(inbox) for inbox in inboxes[-2:]] == ["409 Leadership Change"] * 2
    await servers.shows("num_ack_pending", 0)

    freeze(holder)
    assert await receive(await pull(client, expires=SECOND)) == "503"


@pytest.mark.parametrize(
    "role", ["leader", *(pytest.param(role, marks=pytest.mark.slow) for role in ("follower", "no JetStream"))]
)
async def test_what_is_left_of_a_pull_continues_after_its_own_server_has_stopped(servers, role):
    _, own, other = servers.nodes
    await servers.create()
    await servers.create("PARTS", {"metadata": {"levee.partitions": "2"}})
    await make_leader(own if role == "leader" else other)
    if role == "no JetStream":
        routes = json.dumps([f"nats://127.0.0.1:{node.route}" for node in servers.nodes])
        own = await servers.start_extra(
            f"cluster {{ name: C, listen: '127.0.0.1:{servers.extra.route}', routes: {routes} }}"
        )
    worker, subjects = await servers.connect(own), {}
    for stream in "ORDERS", "PARTS":
        inbox = await pull(worker, stream, batch=3, max_bytes=10_000)
        await servers.store("before", stream=stream)
        assert await receive(inbox) == "before"
        subjects[stream] = inbox.subject

    await stop(own)

    for stream, subject in subjects.items():
        await servers.store("between", stream=stream)
        inbox = await servers.client.subscribe(subject)
        assert await receive(inbox) == "between"
        # In a rolling restart, the client's next server stops too.
        await inbox.unsubscribe()
        await asyncio.sleep(0.5)
        await servers.store("after", "after", stream=stream)
        inbox = await servers.client.subscribe(subject)
        assert [await receive(inbox), await receive(inbox)] == ["after", "409 Batch Completed"]


@pytest.mark.slow
async def test_a_pull_behind_a_leaf_link_outlasts_a_rolling_restart(servers):
    await servers.create()
    remote = f"{{ url: 'nats://127.0.0.1:{servers.leaf_ports[1]}' }}"
    leaf = await servers.start_extra(f"{API_CROSSES_LINKS}, leafnodes {{ remotes: [{remote}] }}")
    inbox = await pull(await servers.connect(leaf), batch=9, expires=LONG)
    await servers.shows("num_waiting", 1)

    for node in servers.nodes[1:]:
        await make_leader(node)
        await stop(node)
        await servers.store(node.name)
        await start(node)

        assert await receive(inbox) == node.name


@pytest.mark.slow
async def test_a_leader_change_ends_a_pull_whose_own_server_has_crashed(servers):
    first, own, leader = servers.nodes
    await servers.create()
    await make_leader(leader)
    lost = await pull(await servers.connect(own), expires=LONG)
    await servers.shows("num_waiting", 1)
    own.kill()
    inbox = await servers.client.subscribe(lost.subject)
    await start(own)

    await make_leader(first)

    assert await receive(inbox) == "409 Leadership Change"


@pytest.mark.parametrize("replicas", [3, pytest.param(1, marks=pytest.mark.slow)])
async def test_an_orderly_stop_of_the_leader_loses_no_ack(servers, replicas):
    leader, count = servers.nodes[1], 1000
    await servers.create(stream=only_on(leader) if replicas == 1 else None)
    await make_leader(leader)
    await servers.store(*range(count))
    inbox = await pull(servers.client, batch=count)
    jobs = [await inbox.next_msg(TIMEOUT) for _ in range(count)]

    stopped = asyncio.create_task(stop(leader))
    for number, job in enumerate(jobs):
        await servers.client.publish(job.reply, b"+NXT" if number % 2 else b"+ACK")
        await asyncio.sleep(0 if stopped.done() else 0.001)
    await stopped
    await start(leader)

    await servers.shows("num_ack_pending", 0)


async def test_the_pull_that_got_the_pin_keeps_it_through_a_step_down_and_a_stop(servers):
    _, second, third = servers.nodes
    await servers.create(priority_groups=["g"], priority_policy="pinned_client", priority_timeout=LONG)
    await make_leader(third)
    active = await pull(servers.client, batch=9, group="g")
    await servers.store("first")
    pin = (await active.next_msg(TIMEOUT)).headers["Nats-Pin-Id"]
    standby = await pull(servers.client, batch=9, group="g")

    for change in make_leader, stop:
        await change(second)
        await servers.store("next")

        assert (await active.next_msg(TIMEOUT)).headers["Nats-Pin-Id"] == pin
    assert standby.pending_msgs == 0


@pytest.mark.slow
async def test_a_crash_of_the_leader_repeats_no_only_delivery(servers):
    leader = servers.nodes[1]
    await servers.create(max_deliver=1, max_ack_pending=-1)
    await make_leader(leader)
    await servers.store(*range(100))
    inbox = await pull(servers.client, batch=50)
    jobs = [await receive(inbox)]

    leader.kill()

    jobs += [await receive(inbox) for _ in range(49)]
    assert await receive(await pull(servers.client, batch=1)) not in jobs


@pytest.mark.slow
async def test_a_leader_that_cannot_commit_a_last_delivery_does_not_look_empty(servers):
    await servers.create(max_deliver=1)
    await make_leader(servers.nodes[0])
    expiries = range(2, 22, 3)
    await servers.store(*expiries)

    for node in servers.nodes[1:]:
        freeze(node)

    # One of them expires shortly before the leader steps down.
    inboxes = [await pull(servers.client, batch=1, expires=seconds * SECOND) for seconds in expiries]
    assert {await receive(inbox) for inbox in inboxes} == {"503"}


async def test_pulls_outlast_a_restart_of_the_only_replica(servers):
    holder = servers.nodes[1]
    await servers.create(stream=only_on(holder))
    remote, local = [
        await pull(client, batch=1) for client in (servers.client, await servers.connect(holder))
    ]
    await servers.shows("num_waiting", 2)
    # A pull that a leader has had for less than 0.1 s counts as new, and gets 503 if the restart is slow.
    await asyncio.sleep(0.2)

    await stop(holder)
    moved = await servers.client.subscribe(local.subject)
    await start(holder)
    await servers.store("job", "job")

    assert [await receive(remote), await receive(moved)] == ["job", "job"]


async def test_next_acks_read_the_partitions_that_their_consumer_has(servers):
    client, subjects = servers.client, [f"orders.{key}" for key in range(20)]
    await servers.create(stream={"subjects": ["orders.*"], "metadata": {"levee.partitions": "3"}})
    for partition in "ORDERS~0", "ORDERS~1":
        request = {"stream_name": partition, "config": {"durable_name": "own", "ack_policy": "explicit"}}
        await insist(servers.nodes[0], f"CONSUMER.CREATE.{partition}.own", request)
    for subject in subjects:
        await servers.store("job", stream=subject)

    async def read(consumer):
        jobs, inbox = [], await client.subscribe(client.new_inbox())
        await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{consumer}", b"1", inbox.subject)
        while (job := await inbox.next_msg(TIMEOUT)).reply:
            jobs.append(job)
            await client.publish(job.reply, b'+NXT {"no_wait": true}', inbox.subject)
        return jobs

    assert sorted(job.subject for job in await read("ORDERS.work")) == sorted(subjects)
    assert {job.metadata.stream for job in await read("ORDERS~1.own")} == {"ORDERS~1"}


async def test_a_pull_follows_its_client_to_each_new_connection(servers):
    await servers.create()
    await servers.create("PARTS", {"metadata": {"levee.partitions": "2"}})
    for stream in "ORDERS", "PARTS":
        worker = await servers.connect(servers.nodes[1])
        inbox = await pull(worker, stream, batch=3, max_bytes=10_000)
        await servers.store("first", stream=stream)
        assert await receive(inbox) == "first"

        for node in servers.nodes[1:]:
            await worker.close()
            await servers.forget(inbox)
            await servers.store("between", stream=stream)
            worker = await servers.connect(node)
            inbox = await worker.subscribe(inbox.subject)

            assert await receive(inbox) == "between"
        assert await receive(inbox) == "409 Batch Completed"


async def test_a_new_pull_with_the_same_inbox_replaces_that_of_a_closed_connection(servers):
    await servers.create()
    for node in servers.nodes[1:]:
        closed = await servers.connect(servers.nodes[1])
        old = await pull(closed, batch=9)
        await servers.store("first")
        assert await receive(old) == "first"
        await closed.close()
        await servers.forget(old)
        await servers.store("second", "third")
        await servers.shows("num_waiting", 0)

        worker = await servers.connect(node)
        inbox = await worker.subscribe(old.subject)
        await worker.publish("$JS.API.CONSUMER.MSG.NEXT.ORDERS.work", b"1", reply=old.subject)

        assert await receive(inbox) == "second"
        with pytest.raises(TimeoutError):
            await inbox.next_msg(0.5)
        assert await receive(await pull(worker, batch=1)) == "third"


async def test_a_client_that_unsubscribes_cancels_its_pull(servers):
    await servers.create()
    await make_leader(servers.nodes[0])
    cancelled = await pull(servers.client, batch=9)
    await cancelled.unsubscribe()
    other = await pull(servers.client, batch=1)
    await servers.store("first", "second")
    assert await receive(other) == "first"

    again = await servers.client.subscribe(cancelled.subject)

    with pytest.raises(TimeoutError):
        await again.next_msg(0.5)


async def test_lame_duck_mode_closes_a_worker_last_and_keeps_its_acks_and_its_pull(servers):
    own = servers.nodes[1]
    await servers.create()
    worker, *others = [await servers.connect(own) for _ in range(6)]
    inbox = await pull(worker, batch=9)
    await servers.store("before")
    job = await inbox.next_msg(TIMEOUT)

    async def has_begun():
        return any(client.is_closed for client in others)

    stopped = asyncio.create_task(asyncio.to_thread(own.kill, signal.SIGUSR2))
    await until(has_begun)
    await job.ack()
    await stopped

    await servers.shows("num_ack_pending", 0)
    await servers.store("after")
    assert await receive(await servers.client.subscribe(inbox.subject)) == "after"


async def test_a_closed_worker_loses_its_jobs_and_its_pin_after_leader_moves(servers):
    pinned = {"priority_groups": ["g"], "priority_policy": "pinned_client", "priority_timeout": LONG}
    await servers.create(metadata=GRACE, **pinned)
    worker = await servers.connect(servers.nodes[1])
    inbox = await pull(worker, batch=9, group="g")
    await servers.store("job", "job")
    assert [await receive(inbox), await receive(inbox)] == ["job", "job"]
    for node in servers.nodes:
        await make_leader(node)

    await worker.close()

    standby = await pull(servers.client, batch=9, group="g")
    assert [await receive(standby), await receive(standby)] == ["job", "job"]


@pytest.mark.parametrize("metadata", [{}, {"levee.partitions": "2"}], ids=["plain", "partitioned"])
async def test_a_worker_that_has_reconnected_loses_its_jobs_when_it_closes(servers, metadata):
    await servers.create(stream={"metadata": metadata}, metadata=GRACE)
    first, second = [await servers.connect(node) for node in servers.nodes[1:]]
    inbox = await pull(first, batch=2)
    await servers.store("old")
    job = await inbox.next_msg(TIMEOUT)
    # The server notices the end of the first connection only after the worker has used the second.
    await second.request(job.reply, b"+WPI", TIMEOUT)
    await first.close()
    await servers.forget(inbox)
    await servers.store("new")
    assert await receive(await second.subscribe(inbox.subject)) == "new"
    assert await receive(await pull(servers.client, expires=SECOND)) == "408 Request Timeout"

    await second.close()

    other = await pull(servers.client, batch=2)
    assert {await receive(other), await receive(other)} == {"old", "new"}


async def buffer_jobs(servers, worker):
    """Returns a worker's inbox, and the four jobs that it has received there. They have different subjects."""
    for key in range(4):
        await servers.store("job", stream=f"jobs.{key}")
    inbox = await pull(worker, batch=4)
    return inbox, [await inbox.next_msg(TIMEOUT) for _ in range(4)]


async def loses_jobs_when_it_closes(servers, worker, count):
    await worker.close()
    other = await pull(servers.client, batch=count)
    assert [await receive(other) for _ in range(count)] == ["job"] * count


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGUSR2], ids=["stop", "lame_duck"])
async def test_a_worker_keeps_its_buffered_jobs_when_its_server_stops(servers, how):
    await servers.create(stream={"subjects": ["jobs.*"]}, metadata=GRACE)
    await make_leader(servers.nodes[0])
    _, jobs = await buffer_jobs(servers, await servers.connect(servers.nodes[1]))

    await asyncio.to_thread(servers.nodes[1].kill, how)

    assert await receive(await pull(servers.client, expires=SECOND)) == "408 Request Timeout"
    await make_leader(servers.nodes[2])
    worker = await servers.connect(servers.nodes[0])
    await worker.request(jobs[0].reply, b"+ACK", TIMEOUT)
    await loses_jobs_when_it_closes(servers, worker, 3)


@pytest.mark.parametrize("metadata", [{}, {"levee.partitions": "2"}], ids=["plain", "partitioned"])
@pytest.mark.parametrize("sign", ["+ACK", pytest.param("+WPI", marks=pytest.mark.slow), "pull"])
async def test_any_sign_of_a_reconnected_worker_saves_its_buffered_jobs(servers, metadata, sign):
    stream = {"subjects": ["jobs.*"], "metadata": metadata}
    await servers.create(stream=stream, metadata={"levee.disconnect_grace": "2s"})
    first, second = [await servers.connect(node) for node in servers.nodes[1:]]
    inbox, jobs = await buffer_jobs(servers, first)
    assert len({job.reply.split(".")[2] for job in jobs}) == (2 if metadata else 1)

    await first.close()
    if sign == "pull":
        again = await second.subscribe(inbox.subject)
        await second.publish("$JS.API.CONSUMER.MSG.NEXT.ORDERS.work", b'{"no_wait": true}', inbox.subject)
        assert await receive(again) == "404 No Messages"
    else:
        await second.request(jobs[0].reply, sign.encode(), TIMEOUT)

    assert await receive(await pull(servers.client, expires=3 * SECOND)) == "408 Request Timeout"
    await loses_jobs_when_it_closes(servers, second, 3 if sign == "+ACK" else 4)


async def test_a_dropped_job_comes_back_although_its_worker_keeps_reconnecting(servers):
    grace = {"levee.disconnect_grace": "2s"}
    await servers.create(stream={"subjects": ["jobs.*"]}, ack_wait=3 * SECOND, metadata=grace)
    worker = await servers.connect(servers.nodes[0])
    inbox, _ = await buffer_jobs(servers, worker)

    async def comes_back():
        nonlocal worker
        await worker.close()
        worker = await servers.connect(servers.nodes[0])
        again = await worker.subscribe(inbox.subject)
        await worker.publish(
            "$JS.API.CONSUMER.MSG.NEXT.ORDERS.work", b'{"expires": 300000000}', inbox.subject
        )
        return await receive(again) == "job"

    await until(comes_back)
