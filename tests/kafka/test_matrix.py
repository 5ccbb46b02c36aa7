"""The features that read a stream give one result for each kind of stream and each way in, or a refusal that the manual lists.

The messages are spread over the partitions of three servers, and each transaction lies between two aborted ones. The suites `api` and
`gateway` take the same parameters.
"""

import asyncio
import json
import urllib.error
from datetime import UTC, datetime

import nats
import pytest
from support import matrix
from support.brokers import until
from support.harness import STEADY, TIMEOUT, basic
from support.kafka_nodes import http

KEYS = [f"k{number}" for number in range(9)]
ADVISORY = "$JS.EVENT.ADVISORY.CONSUMER"
NEEDS_ONE_SEQUENCE = 60118
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled
        users [{ user: shop, password: pw }
          { user: reader, password: pw, permissions { subscribe { deny: "shop.*.k0" }
              publish: ["$JS.API.STREAM.MSG.GET.GUARDED", "$JS.API.CONSUMER.MSG.NEXT.GUARDED.c", "$JS.ACK.GUARDED.c.>"] } }
          { user: narrow, password: pw, permissions { publish: "$JS.API.STREAM.*.GUARDED~1" } }]
        exports [{ stream: "shop.>" }, { stream: "$JS.EVENT.>" }, { service: "$JS.ACK.>" }
          { service: "$JS.API.>", response_type: stream }] }
      AUDIT { jetstream: enabled, users [{ user: audit, password: pw }]
        imports [{ stream { account: SHOP, subject: "shop.>" } }, { service { account: SHOP, subject: "$JS.ACK.>" } }
          { stream { account: SHOP, subject: "$JS.EVENT.>" }, prefix: theirs }
          { service { account: SHOP, subject: "$JS.API.>" }, to: "JS.shop.API.>" }] }
    }
    no_auth_user: shop
"""


class Stream:
    def __init__(self, node, name, kind, way):
        self.node, self.name, self.is_partitioned = node, name, kind == "partitioned"
        self.parts = [f"{name}~{index}" for index in range(3)] if self.is_partitioned else [name]
        metadata = matrix.KINDS[kind] | {"levee.key": "token:3"}
        node.create(name, subjects=[self.subject(">")], metadata=metadata, num_replicas=3)
        self.writer = None if way == "nats" else matrix.Writer(node.kafka, name, way)

    def subject(self, key):
        return f"shop.{self.name}.{key}"

    def write(self, label="a"):
        """Stores a message for each key, and returns their payloads."""
        messages = [(self.subject(key), key, {}, f"{label}-{key}".encode()) for key in KEYS]

        async def publish(client):
            for subject, _, _, payload in messages:
                await client.jetstream(timeout=TIMEOUT).publish(subject, payload)

        if self.writer:
            self.abort()
            self.writer.write(messages)
            self.abort()
        else:
            self.node.with_nats(publish)
        return [payload for *_, payload in messages]

    def abort(self):
        if self.writer.is_transactional:
            self.writer.write([(self.subject(key), key, {}, b"aborted") for key in KEYS], abort=True)

    def consumer(self, name="c", **config):
        config = {"durable_name": name, "ack_policy": "explicit", **config}
        return self.node.api(f"CONSUMER.CREATE.{self.name}.{name}", stream_name=self.name, config=config)

    def work(self, count, consumer="c", answer=b"+ACK", user=None, api="$JS.API"):
        """The sorted payloads of a consumer's next messages."""

        async def pull(client):
            inbox, payloads = await client.subscribe(client.new_inbox()), []
            await client.publish(
                f"{api}.CONSUMER.MSG.NEXT.{self.name}.{consumer}", b"%d" % count, inbox.subject
            )
            for _ in range(count):
                message = await inbox.next_msg(TIMEOUT)
                payloads.append(message.data)
                if answer:
                    await client.request(message.reply, answer, TIMEOUT)
            return sorted(payloads)

        return self.node.with_nats(pull, user)

    def unfinished(self, consumer="c"):
        info = self.node.api(f"CONSUMER.INFO.{self.name}.{consumer}")
        return info["num_pending"] + info["num_ack_pending"]


@pytest.fixture(scope="module")
def node(shared):
    return shared.start(3, top=ACCOUNTS, levee=STEADY)[0]


@pytest.fixture(params=matrix.cases(quick=[]))
def stream(request, node, name):
    yield Stream(node, name, *request.param)
    node.api(f"STREAM.DELETE.{name}")


quick = pytest.mark.parametrize("stream", matrix.cases(quick=[("partitioned", "nats")]), indirect=True)


def call(node, path, body=None, user="shop"):
    """The JSON of a GET or, with a body, a PUT."""
    data, method = (None, "GET") if body is None else (json.dumps(body).encode(), "PUT")
    try:
        with http(node.gateway, f"/v1/{path}", data, method, basic(user)) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)


def stored(node, name, count=0, user="shop"):
    """The sorted payloads of a plain stream or a partition, once there are at least `count`."""

    def messages():
        return call(node, f"streams/{name}/messages", user=user)["messages"]

    until(lambda: len(messages()) >= count)
    return sorted(message["data"].encode() for message in messages())


def test_consumers_start_and_filter_as_configured(stream):
    old, between = stream.write("a"), datetime.now(UTC).isoformat()
    stream.consumer("new", deliver_policy="new")
    new = stream.write("b")
    stream.consumer("all")
    stream.consumer("time", deliver_policy="by_start_time", opt_start_time=between)
    stream.consumer("latest", deliver_policy="last_per_subject", filter_subject=stream.subject(">"))
    stream.consumer("one", filter_subject=stream.subject("k4"))

    cases = {"new": new, "all": old + new, "time": new, "latest": new, "one": [old[4], new[4]]}
    for consumer, expected in cases.items():
        assert stream.unfinished(consumer) == len(expected), consumer
        assert stream.work(len(expected), consumer) == expected, consumer
        assert stream.unfinished(consumer) == 0, consumer


def test_a_keyed_consumer_has_one_message_of_each_key_in_flight(stream):
    stream.consumer(metadata={"levee.key": "token:3"})
    first, _ = stream.write("a"), stream.write("b")

    assert stream.work(len(KEYS), answer=None) == first


@pytest.mark.parametrize("flag", ["--republish", "--failed-consumer"])
@pytest.mark.parametrize("letters", matrix.KINDS)
def test_dead_letters_are_stored_and_redriven(node, stream, name, flag, letters):
    node.create(f"{name}-dead", metadata=matrix.KINDS[letters])
    stream.consumer(metadata={"levee.dead_letter": f"{name}-dead.c"})
    sent = stream.write()
    stream.work(len(sent), answer=b"+TERM")
    until(lambda: stream.unfinished() == 0)

    assert f"{len(sent)} redriven, 0 already redriven, 0 skipped" in node.levee(
        "redrive", f"{name}-dead", flag
    )

    assert stream.work(len(sent)) == sent
    assert (node.count(f"{name}-dead"), stream.unfinished()) == (0, 0)


@quick
def test_each_capture_stores_one_advisory_that_leads_to_the_message(node, stream, name):
    captures = {"named": f"MAX_DELIVERIES.{name}.{name}", "any": f"MSG_NAKED.*.{name}"}
    accounts = {"shop": ADVISORY, "audit": f"theirs.{ADVISORY}"}
    for user, prefix in accounts.items():
        for capture, subject in captures.items():
            node.create(f"{name}-{capture}", subjects=[f"{prefix}.{subject}"], user=user)
    stream.consumer(name, max_deliver=1)
    sent = stream.write()

    stream.work(len(sent), name, b"-NAK")

    for user in accounts:
        for capture in captures:
            advisories = map(json.loads, stored(node, f"{name}-{capture}", len(sent), user))
            failed = [
                call(node, f"streams/{one['stream']}/messages/{one['stream_seq']}") for one in advisories
            ]
            assert sorted(message["data"].encode() for message in failed) == sent, (user, capture)


@pytest.mark.parametrize("naming", ["stream", "partitions", "wildcard"])
def test_a_subscriber_gets_one_advisory_for_each_message(node, stream, name, naming):
    stream.consumer(name)
    sent = stream.write()

    async def listen(client):
        names = {"stream": [name], "partitions": stream.parts, "wildcard": ["*"]}[naming]
        advisories = asyncio.Queue()
        for one in names:
            await client.subscribe(f"{ADVISORY}.MSG_TERMINATED.{one}.{name}", cb=advisories.put)
        await client.flush()
        await asyncio.to_thread(stream.work, len(sent), name, b"+TERM")
        return [json.loads((await asyncio.wait_for(advisories.get(), TIMEOUT)).data) for _ in sent]

    assert len({(one["stream"], one["stream_seq"]) for one in node.with_nats(listen)}) == len(sent)


def test_a_pause_and_an_election_are_reported_under_the_name_of_the_stream(node, stream, name):
    stream.consumer()
    node.create(f"{name}-pauses", subjects=[f"{ADVISORY}.PAUSE.{name}.c"])
    node.create(f"{name}-leaders", subjects=[f"$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.{name}"])

    node.api(f"STREAM.LEADER.STEPDOWN.{stream.parts[-1]}")
    until(lambda: stream.parts[-1] in [json.loads(one)["stream"] for one in stored(node, f"{name}-leaders")])
    node.api(f"CONSUMER.PAUSE.{name}.c", pause_until="2100-01-01T00:00:00Z")

    assert [json.loads(one)["paused"] for one in stored(node, f"{name}-pauses", 1)] == [True]


@quick
def test_a_trigger_passes_over_what_it_does_not_want(node, stream, name):
    old, between = stream.write("a"), datetime.now(UTC).isoformat()
    call(node, f"buses/{name}", {"stream": name, "subject": stream.subject("{type}")})
    starts = {"new": "new", "all": "all", "time": between}
    for trigger, start in starts.items():
        node.create(f"{name}-{trigger}")
        spec = {"from": start, "filters": [{"subject": stream.subject("k8")}]}
        call(node, f"buses/{name}/triggers/{trigger}", spec | {"sink": f"subject:{name}-{trigger}.out"})

    new = [stream.write(label)[8] for label in "bc"]

    for trigger, expected in {"new": new, "all": [old[8], *new], "time": new}.items():
        assert stored(node, f"{name}-{trigger}", len(expected)) == expected, trigger
        assert "last_error" not in call(node, f"buses/{name}/triggers/{trigger}")["status"]


@quick
def test_http_readers_get_the_messages_of_a_stream_or_a_partition(node, stream, name):
    sent, followed = stream.write(), []
    call(node, f"buses/{name}", {"stream": name, "subject": stream.subject("{type}")})

    pages = [stored(node, part) for part in stream.parts]
    for part, page in zip(stream.parts, pages, strict=True):
        with http(node.gateway, f"/v1/streams/{part}/events?from=all") as response:
            events = (json.loads(line[6:]) for line in response if line.startswith(b"data: "))
            followed += [next(events)["data"].encode() for _ in page]

    assert all(pages) and sorted(one for page in pages for one in page) == sorted(followed) == sent
    if stream.is_partitioned:
        for path in ("streams/{}/events", "streams/{}/messages", "streams/{}/messages/1", "buses/{}/events"):
            refusal = call(node, path.format(name))
            assert (refusal["status"], refusal.get("err_code")) == (400, NEEDS_ONE_SEQUENCE), refusal


def test_an_importing_account_subscribes_stores_and_consumes(node, stream, name):
    node.create(name, subjects=[stream.subject(">")], user="audit")
    stream.consumer()

    async def listen(client):
        subscription = await client.subscribe(stream.subject(">"))
        await client.flush()
        sent = await asyncio.to_thread(stream.write)
        return sent, sorted([(await subscription.next_msg(TIMEOUT)).data for _ in sent])

    sent, received = node.with_nats(listen, "audit")

    assert received == stored(node, name, len(sent), "audit") == sent
    assert stream.work(len(sent), user="audit", api="JS.shop.API") == sent
    assert stream.unfinished() == 0


def test_sources_and_mirrors_copy_each_message_once(node, stream, name):
    old = stream.write("a")
    node.create(f"{name}-all", sources=[{"name": name}])
    node.create(f"{name}-one", sources=[{"name": name, "filter_subject": stream.subject("k4")}])
    node.create(f"{name}-mirror", subjects=[], mirror={"name": stream.parts[-1]})
    external = {"api": "JS.shop.API", "deliver": "shop.copies"}
    node.create(name, sources=[{"name": part, "external": external} for part in stream.parts], user="audit")

    new = stream.write("b")

    assert (
        stored(node, f"{name}-all", 2 * len(KEYS)) == stored(node, name, 2 * len(KEYS), "audit") == old + new
    )
    assert stored(node, f"{name}-one", 2) == [old[4], new[4]]
    until(lambda: stored(node, f"{name}-mirror") == stored(node, stream.parts[-1]))
    until(lambda: all(source["lag"] == 0 for source in node.info(f"{name}-all")["sources"]))
    if stream.is_partitioned:
        refusal = node.refusal(f"STREAM.CREATE.{name}-whole", name=f"{name}-whole", mirror={"name": name})
        assert f"{name}~0" in refusal["description"]


@quick
@pytest.mark.parametrize("name", ["GUARDED"])
def test_the_permissions_for_a_stream_decide_who_reads_and_changes_it(node, stream, name):
    sent, part = stream.write(), stream.parts[len(stream.parts) // 2]
    stream.consumer(filter_subjects=[stream.subject(key) for key in KEYS[1:]])
    lowered = json.dumps(node.info(part)["config"] | {"max_msgs": 1}).encode()

    async def update():
        errors = asyncio.Queue()
        async with await nats.connect(
            f"nats://narrow:pw@127.0.0.1:{node.port}", error_cb=errors.put
        ) as client:
            await client.publish(f"$JS.API.STREAM.UPDATE.{part}", lowered)
            return str(await asyncio.wait_for(errors.get(), TIMEOUT))

    assert "permissions violation" in asyncio.run(update())
    assert call(node, f"streams/{part}/messages", user="narrow")["status"] == 403
    assert sorted(one for part in stream.parts for one in stored(node, part, user="reader")) == sent[1:]
    assert stream.work(len(sent) - 1, user="reader") == sent[1:]
