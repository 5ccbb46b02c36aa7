"""Shared subscriptions and slow subscribers: shares, windows, and the end of a group."""

import hashlib
import json
import time

import pytest
from support.brokers import until
from support.harness import STEADY, nats_cli
from support.mqtt_clients import DISCONNECT, PUBACK, V3, V5, Raw

STREAM = "$MQTT_messages"


def api(node, endpoint, body=None):
    return json.loads(nats_cli(node, "request", "--raw", f"$JS.API.{endpoint}", json.dumps(body or {})))


def consumers(node, filter):
    """Those of a shared subscription, or of a client id."""
    streams = node.get("/jsz?consumers=true&config=true")["account_details"][0]["stream_detail"]
    found = [one for stream in streams for one in stream.get("consumer_detail", [])]
    return [one for one in found if one["config"]["description"] == filter]


def manual_ack(client):
    client.manual_ack_set(True)


def send(publisher, topic, count, qos=1):
    payloads = [f"{number:04}" for number in range(count)]
    for payload in payloads[:-1]:
        publisher.client.publish(topic, payload, qos)
    publisher.publish(topic, payloads[-1], qos)
    return payloads


def leave(client):
    client.send(DISCONNECT)
    assert client.read() is None


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_the_members_on_all_servers_get_about_equal_shares(broker, name, qos):
    members = [broker.client(version) for version in (V3, V5, V5)]
    publisher, alone = broker.client(V5), broker.client(V5)
    for member in members:
        member.subscribe(f"$share/workers/{name}/#", qos)
    alone.subscribe(f"$share/audit/{name}/#", qos)
    broker.propagate()

    sent = send(publisher, f"{name}/job", 300, qos)

    assert alone.payloads(300) == sent
    until(lambda: sum(member.messages.qsize() for member in members) >= 300)
    shares = [member.payloads(member.messages.qsize()) for member in members]
    assert sorted(payload for share in shares for payload in share) == sent
    assert min(len(share) for share in shares) >= 50


@pytest.mark.parametrize("kind", ["levee", "cluster"])
@pytest.mark.parametrize(("version", "window"), [(V5, 10), (V3, 1024)], ids=["v5", "v3"])
def test_a_hung_member_holds_only_its_window(shared, paho, name, kind, version, window):
    nodes, filter, count = shared(kind), f"$share/g/{name}", 2 * window + 1100
    hung = paho(nodes[0].mqtt, version, prepare=manual_ack, ReceiveMaximum=window)
    healthy = paho(nodes[-1].mqtt, V5, ReceiveMaximum=100)
    publisher = paho(nodes[0].mqtt, V5, prepare=lambda client: client.max_inflight_messages_set(500))
    for member in (hung, healthy):
        member.subscribe(filter, 1)

    sent = send(publisher, name, count)

    received = healthy.payloads(count - window)
    assert sorted(received + hung.payloads(window)) == sent


@pytest.mark.parametrize("prefix", ["$share/g/", ""], ids=["shared", "single"])
def test_a_backlog_waits_in_the_stream(node, paho, name, prefix):
    worker = paho(node.mqtt, V5, name, prepare=manual_ack, ReceiveMaximum=5)
    worker.subscribe(prefix + name, 1)

    send(paho(node.mqtt, V5), name, 50)

    worker.payloads(5)
    until(lambda: consumers(node, prefix + name)[0]["num_pending"] == 45)
    assert consumers(node, prefix + name)[0]["num_ack_pending"] == 5


def test_slow_workers_get_each_message_once_although_it_takes_them_longer_than_ack_wait(start, paho):
    (node,) = start(mqtt="ack_wait: 3s")
    workers = [Raw.connected(node.mqtt, f"v3-{number}") for number in range(2)]
    workers += [Raw.connected(node.mqtt, f"v5-{number}", V5, properties=b"\x21\0\5") for number in range(2)]
    for worker, filter in zip(workers, ["$share/a/jobs", "jobs", "$share/b/jobs", "jobs"], strict=True):
        worker.subscribe(filter, 1)
    publisher = paho(node.mqtt, V5)

    for payload in send(publisher, "jobs", 50):
        # The work.
        time.sleep(0.1)
        for worker in workers:
            flags, id, received = worker.message()
            assert (flags, received.decode()) == (2, payload)
            worker.ack(PUBACK, id)

    publisher.publish("jobs", "last")
    assert [worker.message()[2] for worker in workers] == [b"last"] * 4


def test_a_hung_member_loses_its_messages_after_ack_wait(start, paho):
    (node,) = start(mqtt="ack_wait: 1s")
    hung, healthy = paho(node.mqtt, V5, prepare=manual_ack, ReceiveMaximum=2), paho(node.mqtt, V5)
    hung.subscribe("$share/g/jobs", 1)
    sent = send(healthy, "jobs", 2)
    hung.payloads(2)

    healthy.subscribe("$share/g/jobs", 1)

    assert sorted(healthy.payloads(2)) == sent


def test_subscriptions_take_turns_in_a_window_of_one_and_get_large_messages(node, paho, name):
    worker, publisher = paho(node.mqtt, V5, prepare=manual_ack, ReceiveMaximum=1), paho(node.mqtt, V5)
    for topic in "ab":
        worker.subscribe(f"$share/g/{name}/{topic}", 1)
    sizes = [1, 900_000, 300_000, 300_000, 1, 600_000]
    for topic in "ab":
        for size in sizes:
            publisher.publish(f"{name}/{topic}", bytes(size))

    received = {"a": [], "b": []}
    for _ in 2 * sizes:
        message = worker.next()
        received[message.topic[-1]].append(len(message.payload))
        worker.client.ack(message.mid, 1)

    assert received == {"a": sizes, "b": sizes}


def test_a_member_that_has_left_takes_no_messages_beside_a_subscriber_of_everything(start, paho):
    (node,) = start(mqtt="ack_wait: '10m'")
    paho(node.mqtt, V5).subscribe("#")
    leaving, staying = paho(node.mqtt, V5), paho(node.mqtt, V5)
    for member in (leaving, staying):
        member.subscribe("$share/g/jobs", 1)

    leaving.unsubscribe("$share/g/jobs")

    sent = send(leaving, "jobs", 20)
    assert sorted(staying.payloads(20)) == sent


def test_a_worker_that_reconnects_at_once_gets_what_is_published_after_its_suback(shared, paho, name):
    nodes = shared("cluster")
    publisher = paho(nodes[0].mqtt, V5)

    for number in range(60):
        worker = Raw.connected(nodes[number % 3].mqtt, f"{name}{number}")
        worker.subscribe(f"$share/g/{name}", 1)
        publisher.publish(name, str(number))
        while (message := worker.message())[2] != b"%d" % number:
            worker.ack(PUBACK, message[1])
        worker.ack(PUBACK, message[1])
        worker.send(DISCONNECT)
        worker.close()


def test_a_group_ends_with_its_last_subscription(broker, name):
    filter, publisher = f"$share/g/{name}", broker.client(V5)
    members = [broker.client(V5, f"{name}{number}", expiry=3600) for number in range(2)]
    for member in members:
        member.subscribe(filter, 1)

    for member in members:
        member.unsubscribe(filter)
    publisher.publish(name, "for no group")

    members[0].subscribe(filter, 1)
    publisher.publish(name, "for the new group")
    assert members[0].payloads(1) == ["for the new group"]


@pytest.mark.parametrize("end", ["disconnect", "expiry", "clean start"])
def test_a_group_ends_with_the_session_of_its_last_member(node, paho, name, end):
    filter, expiry = f"$share/g/{name}", {"disconnect": 0, "expiry": 1, "clean start": 3600}[end]
    earlier, last = paho(node.mqtt, V5, expiry=3600), paho(node.mqtt, V5, name, expiry=expiry)
    # Its expiry keeps the consumer from ending by inactivity.
    for member in (earlier, last):
        member.subscribe(filter, 1)
    earlier.unsubscribe(filter)
    assert consumers(node, filter)

    last.disconnect()
    if end == "clean start":
        paho(node.mqtt, V5, name)

    until(lambda: not consumers(node, filter))


@pytest.mark.parametrize("kind", ["levee", "cluster"])
def test_a_group_keeps_its_messages_for_an_absent_member(shared, paho, name, kind):
    nodes, filter = shared(kind), f"$share/g/{name}"
    absent, other = Raw.connected(nodes[0].mqtt, name, flags=0), paho(nodes[-1].mqtt, V5)
    absent.subscribe(filter, 1)
    other.subscribe(filter, 1)
    leave(absent)

    other.unsubscribe(filter)
    other.publish(name, "job")

    assert paho(nodes[-1].mqtt, V3, name, expiry=1).payloads(1) == ["job"]


def test_members_go_on_after_the_leader_is_killed(start, paho):
    nodes = start(3, top=f"levee {{ {STEADY}, balance_leaders: false }}")
    paho(nodes[0].mqtt, V5)
    lost = until(lambda: nodes[0].stream(STREAM)["cluster"].get("leader"))
    others = [node for node in nodes if node.name != lost]
    members = [paho(node.mqtt, V5) for node in others]
    for member in members:
        member.subscribe("$share/g/jobs", 1)

    next(node for node in nodes if node.name == lost).kill()

    until(lambda: others[0].stream(STREAM)["cluster"].get("leader") not in (None, "", lost))
    publisher = until(lambda: (client := paho(others[0].mqtt, V5)).code == 0 and client)
    until(lambda: publisher.publish("jobs", "job") or not any(one.messages.empty() for one in members))


def test_the_backlog_of_the_push_consumer_of_release_0_7_is_taken_over(start, paho):
    (node,) = start()
    filter, publisher, absent = "$share/g/jobs", paho(node.mqtt, V5), Raw.connected(node.mqtt, "a", flags=0)
    # The stream keeps this message, which is older than the group.
    absent.subscribe("jobs", 1)
    leave(absent)
    publisher.publish("jobs", "earlier")
    consumer = f"shared-{hashlib.sha256(filter.encode()).hexdigest()[:32]}"
    config = {
        "durable_name": consumer,
        "description": filter,
        "deliver_subject": f"$MQTT.deliver.{consumer}",
        "deliver_group": "mqtt",
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "filter_subjects": ["$MQTT.message.jobs"],
    }
    created = api(node, f"CONSUMER.CREATE.{STREAM}.{consumer}", {"stream_name": STREAM, "config": config})
    assert "error" not in created
    backlog = send(publisher, "jobs", 20)

    member = paho(node.mqtt, V5)
    member.subscribe(filter, 1)

    assert member.payloads(20) == backlog
    until(lambda: [one["name"][:6] for one in consumers(node, filter)] == ["group-"])


def test_a_group_whose_consumer_was_deleted_gets_another(node, paho, name):
    filter, member = f"$share/g/{name}", paho(node.mqtt, V5)
    member.subscribe(filter, 1)

    assert api(node, f"CONSUMER.DELETE.{STREAM}.{consumers(node, filter)[0]['name']}")["success"]

    until(lambda: consumers(node, filter))
    member.publish(name, "job")
    assert member.payloads(1) == ["job"]


@pytest.mark.parametrize("deleted", ["consumer", "stream"])
def test_a_session_whose_consumer_was_deleted_is_disconnected_and_gets_another(start, paho, deleted):
    (node,) = start()
    device = paho(node.mqtt, V5, "device", expiry=3600)
    device.subscribe("a", 1)
    consumer = f"CONSUMER.DELETE.{STREAM}.{consumers(node, 'device')[0]['name']}"

    assert api(node, consumer if deleted == "consumer" else f"STREAM.DELETE.{STREAM}")["success"]
    Raw.connected(node.mqtt, "publisher").publish("a", b"lost", 1)

    until(lambda: not device.closed.empty())
    assert device.closed.get() == 0x83
    until(lambda: "the session's consumer was deleted" in node.log.read_text())
    device = paho(node.mqtt, V5, "device", expiry=3600)
    device.publish("a", "next")
    assert device.payloads(1) == ["next"]
