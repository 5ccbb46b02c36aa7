"""The standard's behavior. Each test runs against one server, three servers and mosquitto."""

import itertools
import queue
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from support.brokers import MOSQUITTO
from support.harness import TIMEOUT
from support.mqtt_clients import DISCONNECT, DUP, PUBACK, PUBCOMP, PUBREC, PUBREL, V3, V5, properties

versions = pytest.mark.parametrize("version", [V3, V5], ids=["v3", "v5"])
# The flags and properties of a CONNECT that resumes a session of an hour.
RESUME = {"flags": 0, "properties": b"\x11" + struct.pack(">I", 3600)}


@versions
def test_mosquitto_pub_reaches_mosquitto_sub_at_each_qos(broker, version, name):
    def command(tool, *arguments):
        where = ["-h", "127.0.0.1", "-p", str(next(broker.ports)), "-V", "5" if version == V5 else "311"]
        return [Path(MOSQUITTO).with_name(tool), *where, *arguments]

    def publish(topic, *arguments):
        subprocess.run(command("mosquitto_pub", "-t", topic, *arguments), check=True, timeout=TIMEOUT)

    publish(f"{name}/ready", "-m", "yes", "-r", "-q", "1")
    arguments = ["-t", f"{name}/#", "-q", "2", "-C", "4", "-W", str(TIMEOUT), "-F", "%t %q %r %p"]
    with subprocess.Popen(command("mosquitto_sub", *arguments), stdout=subprocess.PIPE, text=True) as sub:
        assert sub.stdout.readline() == f"{name}/ready 1 1 yes\n"
        broker.propagate()
        for qos in "012":
            publish(f"{name}/{qos}", "-m", "hello", "-q", qos)
            assert sub.stdout.readline() == f"{name}/{qos} {qos} 0 hello\n"
    assert sub.returncode == 0


@versions
def test_a_subscriber_gets_the_lower_qos_and_each_qos_in_order(broker, version, name):
    subscribers, publisher = [broker.client(version) for _ in range(3)], broker.client(version)
    assert [client.subscribe(name, qos) for qos, client in enumerate(subscribers)] == [0, 1, 2]
    broker.propagate()

    for qos in range(3):
        for number in range(50):
            publisher.client.publish(name, f"{qos}.{number}", qos)
        for granted, subscriber in enumerate(subscribers):
            received = [(m.qos, m.payload.decode()) for m in (subscriber.next() for _ in range(50))]
            assert received == [(min(qos, granted), f"{qos}.{number}") for number in range(50)]


@pytest.mark.parametrize("qos", [0, 1])
def test_wildcards_match_levels_and_no_leading_dollar(broker, name, qos):
    topics = [
        name,
        f"{name}/",
        f"{name}/a.b",
        f"{name}//c",
        f"/{name}",
        f"${name}/a",
        f"x/{name}",
        f"$x/{name}",
    ]
    expected = {f"{name}/#": topics[:4], f"{name}/+": topics[1:3], f"+/{name}": [topics[4], topics[6]]}
    subscribers, publisher = {filter: broker.client(V3) for filter in expected}, broker.client(V3)
    for filter, subscriber in subscribers.items():
        subscriber.subscribe(filter, qos)
        subscriber.subscribe(f"end/of/{name}", qos)
    broker.propagate()

    for topic in [*topics, f"end/of/{name}"]:
        publisher.publish(topic, "", qos)

    for filter, subscriber in subscribers.items():
        wanted = [*expected[filter], f"end/of/{name}"]
        assert [subscriber.next().topic for _ in wanted] == wanted


@versions
def test_each_subscribe_brings_the_last_retained_messages(broker, version, name):
    publisher, subscriber = broker.client(version), broker.client(version)
    for topic, payload, qos in [
        ("a", "old", 1),
        ("a", "new", 2),
        ("b", "zero", 0),
        ("c", "gone", 1),
        ("c", "", 1),
    ]:
        publisher.publish(f"{name}/{topic}", payload, qos, retain=True)

    for _ in range(2):
        subscriber.subscribe(f"{name}/+", 1)
        received = {(m.payload, m.qos, m.retain) for m in (subscriber.next(), subscriber.next())}
        assert received == {(b"new", 1, True), (b"zero", 0, True)}
    publisher.publish(f"{name}/d", "live", retain=True)

    live = subscriber.next()
    assert (live.payload, live.retain) == (b"live", False)


@pytest.mark.parametrize("qos", [0, 1])
def test_a_subscriber_gets_a_retained_update_that_is_published_as_it_subscribes(broker, name, qos):
    device, dashboard = broker.client(V3), broker.client(V3)
    for client in (device, dashboard):
        client.client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    for number in range(20):
        topic = f"{name}/{number}"
        device.publish(topic, "open", retain=True)
        device.client.publish(topic, "closed", number % 2, retain=True)
        dashboard.subscribe(topic, qos)

        while ((message := dashboard.next()).topic, message.payload) != (topic, b"closed"):
            pass


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_retained_and_other_messages_keep_their_order(broker, name, qos):
    subscriber, publisher = broker.client(V3), broker.client(V3, name, expiry=60)
    subscriber.subscribe(name, qos)
    broker.propagate()
    sent = [str(number) for number in range(30)]

    for number, payload in enumerate(sent):
        publisher.client.publish(name, payload, qos, retain=number % 3 == 0)

    assert subscriber.payloads(30) == sent


@pytest.mark.parametrize("qos", [0, 1])
def test_a_new_subscriber_never_sees_a_retained_state_go_backwards(broker, name, qos):
    meter, stop = broker.client(V5), threading.Event()

    def count():
        values = itertools.count()
        while not stop.is_set():
            for value in itertools.islice(values, 8):
                meter.client.publish(name, str(value), qos, retain=True)
            meter.publish(f"{name}/pace", "")

    counting = threading.Thread(target=count)
    counting.start()
    try:
        for number in range(20):
            dashboard = broker.raw(f"{name}{number}")
            dashboard.subscribe(name, qos)
            values = [int(dashboard.read()[1][2 + len(name) + 2 * qos :]) for _ in range(12)]
            dashboard.close()

            assert values == sorted(set(values))
    finally:
        stop.set()
        counting.join()


def test_the_backlog_of_a_session_precedes_the_retained_message_of_a_subscription(broker, name):
    publisher, absent = broker.client(V5), broker.raw(name, V5, **RESUME)
    absent.subscribe(name, 1)
    absent.send(DISCONNECT)
    assert absent.read() is None
    for value in range(6):
        publisher.publish(name, str(value), retain=True)
    device = broker.raw(name, V5, flags=0, properties=RESUME["properties"] + b"\x21\0\1")
    _, id, first = device.message()

    device.subscribe(name, 1)

    values = [first]
    for _ in range(6):
        device.ack(PUBACK, id)
        _, id, value = device.message()
        values.append(value)
    assert b"".join(values) == b"0123455"


def test_a_topic_may_have_spaces(broker, name):
    publisher, subscriber = broker.client(V5), broker.client(V5)
    topic = f"{name}/Living Room/ /. "
    publisher.publish(topic, "retained", retain=True, ResponseTopic="to me")

    subscriber.subscribe(f"{name}/Living Room/#", 1)
    retained = subscriber.next()
    subscriber.unsubscribe(f"{name}/Living Room/#")
    subscriber.subscribe(f"$share/all lamps/{topic}", 1)
    publisher.publish(topic, "shared")

    assert (retained.topic, retained.properties.ResponseTopic) == (topic, "to me")
    assert subscriber.next().topic == topic


@versions
def test_a_will_follows_a_lost_connection_and_no_disconnect(broker, version, name):
    def with_will(payload):
        return broker.client(version, prepare=lambda client: client.will_set(name, payload, 1, retain=True))

    watcher = broker.client(version)
    watcher.subscribe(name, 1)

    with_will("polite").disconnect()
    with_will("lost").drop()

    assert watcher.payloads(1) == ["lost"]
    late = broker.client(version)
    late.subscribe(name, 1)
    assert late.payloads(1) == ["lost"]


@versions
def test_a_second_connection_closes_the_first_and_publishes_its_will(broker, version, name):
    watcher = broker.client(version)
    watcher.subscribe(name, 1)
    first = broker.client(version, name, prepare=lambda client: client.will_set(name, "replaced", 1))

    broker.client(version, name)

    first.closed.get(timeout=TIMEOUT)
    assert watcher.payloads(1) == ["replaced"]


@versions
def test_a_session_queues_messages_until_a_clean_start_discards_it(broker, version, name):
    subscriber, publisher = broker.client(version, name, expiry=60), broker.client(version)
    assert not subscriber.session_present
    subscriber.subscribe(f"{name}/+", 2)
    subscriber.subscribe(f"{name}/not/wanted", 1)
    subscriber.unsubscribe(f"{name}/not/wanted")
    subscriber.disconnect()
    for topic, qos in [("not/wanted", 1), ("a", 1), ("b", 2)]:
        publisher.publish(f"{name}/{topic}", topic, qos)

    resumed = broker.client(version, name, expiry=60)

    assert (resumed.session_present, resumed.payloads(2)) == (True, ["a", "b"])
    assert not broker.client(version, name).session_present
    assert not broker.client(version, name, expiry=60).session_present


@versions
def test_unacknowledged_messages_are_repeated_at_once_with_their_packet_ids(broker, version, name):
    subscriber, publisher = broker.raw(name, version, **RESUME), broker.client(version)
    subscriber.subscribe(name, 2)
    ids = []
    for payload, qos in [("released", 2), ("acknowledged", 1), ("one", 1), ("two", 2)]:
        publisher.publish(name, payload, qos)
        ids.append(subscriber.message()[1])
    subscriber.ack(PUBACK, ids[1])
    subscriber.ack(PUBREC, ids[0])
    subscriber.expect(PUBREL, ids[0])
    subscriber.close()

    resumed = broker.raw(name, version, **RESUME)

    # The redelivery of a consumer would come after 30 s.
    resumed.socket.settimeout(20)
    resumed.expect(PUBREL, ids[0])
    assert [resumed.message(), resumed.message()] == [(DUP | 2, ids[2], b"one"), (DUP | 4, ids[3], b"two")]
    resumed.ping()


@versions
def test_a_repeated_qos_2_publish_is_delivered_once_across_connections(broker, version, name):
    subscriber, publisher = broker.client(version), broker.raw(name, version, **RESUME)
    subscriber.subscribe(name, 2)

    for flags in (0, DUP):
        publisher.publish(name, b"first", 2, id=7, flags=flags)
        publisher.expect(PUBREC, 7)
    publisher = broker.raw(name, version, **RESUME)
    for _ in range(2):
        publisher.ack(PUBREL, 7)
        publisher.expect(PUBCOMP, 7)
    publisher.publish(name, b"same id", 2, id=7)
    publisher.expect(PUBREC, 7)
    publisher.ack(PUBREL, 7)

    assert subscriber.payloads(2) == ["first", "same id"]


def test_a_new_filter_brings_no_earlier_message(broker, name):
    absent, subscriber, publisher = broker.client(V3, name, expiry=60), broker.client(V3), broker.client(V3)
    absent.subscribe(f"{name}/late", 1)
    absent.disconnect()
    subscriber.subscribe(f"{name}/early", 1)
    publisher.publish(f"{name}/late", "before")

    subscriber.subscribe(f"{name}/late", 1)
    publisher.publish(f"{name}/late", "after")

    assert subscriber.payloads(1) == ["after"]


def test_a_session_has_hundreds_of_qos_1_filters(broker, name):
    subscriber, publisher = broker.client(V3, name, expiry=60), broker.client(V3)

    subscriber.client.subscribe([(f"{name}/{number}/#", 1) for number in range(300)])

    assert subscriber.acks.get(timeout=TIMEOUT) == [1] * 300
    publisher.publish(f"{name}/299/x", "last")
    assert subscriber.payloads(1) == ["last"]


@pytest.mark.parametrize("qos", [0, 1])
def test_properties_reach_the_subscriber(broker, name, qos):
    subscriber, publisher = broker.client(V5), broker.client(V5)
    subscriber.subscribe(name, qos, identifier=300)
    broker.propagate()
    sent = {
        "PayloadFormatIndicator": 1,
        "ContentType": "text/plain",
        "ResponseTopic": "to/a.b",
        "CorrelationData": b"\0\r\n\xff",
        "UserProperty": [("a", "1"), ("odd: name", " grün "), ("Nats-Rollup", "all"), ("a", "2")],
    }

    publisher.publish(name, "x", qos, MessageExpiryInterval=1000, **sent)

    received = subscriber.next().properties
    assert {key: getattr(received, key) for key in sent} == sent
    assert received.SubscriptionIdentifier == [300]
    assert 900 < received.MessageExpiryInterval <= 1000


def test_subscription_options_select_own_and_retained_messages(broker, name):
    client, other = broker.client(V5), broker.client(V5)
    other.publish(name, "retained", retain=True)

    client.subscribe(name, 1, noLocal=True, retainAsPublished=True, retainHandling=2)
    client.subscribe(name, 1, noLocal=True, retainAsPublished=True, retainHandling=1)
    client.publish(name, "own")
    other.publish(name, "live", retain=True)

    message = client.next()
    assert (message.payload, message.retain) == (b"live", True)
    assert (client.unsubscribe(name), client.unsubscribe("unknown")) == ([0], [0x11])


def test_sessions_and_messages_expire_and_a_will_waits_for_its_delay(broker, name):
    def with_will(id, delay):
        delayed = properties(PacketTypes.WILLMESSAGE, WillDelayInterval=delay)
        return broker.client(
            V5, id, 60, prepare=lambda c: c.will_set(f"{name}/will", id, 1, properties=delayed)
        )

    watcher = broker.client(V5)
    watcher.subscribe(f"{name}/will", 1)
    for id, expiry in [(f"{name}-short", 1), (f"{name}-long", 60)]:
        absent = broker.client(V5, id, expiry)
        absent.subscribe(f"{name}/data", 1)
        absent.disconnect()
    watcher.publish(f"{name}/data", "expired", retain=True, MessageExpiryInterval=1)
    watcher.publish(f"{name}/data", "kept", MessageExpiryInterval=600)
    with_will(f"{name}-back", 30).drop()
    broker.client(V5, f"{name}-back", 60)
    gone = with_will(f"{name}-gone", 3)
    dropped = time.monotonic()
    gone.drop()

    assert watcher.payloads(1) == [f"{name}-gone"]

    # mosquitto counts whole seconds.
    assert time.monotonic() - dropped >= 2
    assert not broker.client(V5, f"{name}-short", 1).session_present
    resumed = broker.client(V5, f"{name}-long", 60)
    kept = resumed.next()
    assert (kept.payload, kept.properties.MessageExpiryInterval < 600) == (b"kept", True)
    resumed.subscribe(f"{name}/data", 1)
    watcher.publish(f"{name}/data", "end")
    assert resumed.payloads(1) == ["end"]


def test_a_topic_alias_replaces_the_topic(broker, name):
    subscriber, publisher = broker.client(V5), broker.raw(name, V5)
    subscriber.subscribe(name, 1)

    for id, topic in [(1, name), (2, "")]:
        publisher.publish(topic, b"x", 1, id, properties=b"\x23\0\2")
        publisher.expect(PUBACK, id)
    publisher.publish(name, b"x", properties=b"\x23\xff\xff")

    assert [subscriber.next().topic for _ in range(2)] == [name, name]
    kind, body = publisher.read()
    assert (kind, body[0]) == (DISCONNECT, 0x94)


def test_a_client_limits_its_messages_in_flight_and_their_size(broker, name):
    subscriber = broker.raw(name, V5, properties=b"\x21\0\2\x27" + struct.pack(">I", 200))
    subscriber.subscribe(name, 1)
    publisher = broker.client(V5)
    for payload in ["0", "1", "too large" * 50, "2"]:
        publisher.publish(name, payload)

    first, second = subscriber.message(), subscriber.message()
    subscriber.ping()
    subscriber.ack(PUBACK, first[1])
    subscriber.ack(PUBACK, second[1])

    assert [first[2], second[2], subscriber.message()[2]] == [b"0", b"1", b"2"]


def test_a_client_without_an_id_is_assigned_one_when_it_reconnects_too(broker):
    client, connacks = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=V5), queue.Queue()
    client.on_connect = lambda _c, _u, _flags, code, given: connacks.put((code.value, given))
    client.reconnect_delay_set(0.05, 0.05)
    # paho sets Clean Start only for its first connection.
    client.connect("127.0.0.1", next(broker.ports))
    client.loop_start()
    try:
        first = connacks.get(timeout=TIMEOUT)
        client.socket().shutdown(socket.SHUT_RDWR)
        second = connacks.get(timeout=TIMEOUT)
    finally:
        client.disconnect()
        client.loop_stop()

    assert (first[0], second[0]) == (0, 0)
    assert first[1].AssignedClientIdentifier != second[1].AssignedClientIdentifier
