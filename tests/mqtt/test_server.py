"""What Levee adds to the standard, on one server: NATS, access control, transports, limits and bad input."""

import json
import signal
import ssl
import subprocess

import pytest
from support.brokers import Levee, Mosquitto, NatsServer, leader, until
from support.harness import LEVEE, TIMEOUT, free_port
from support.mqtt_clients import (
    CONNACK,
    DISCONNECT,
    DUP,
    PUBACK,
    V3,
    V5,
    Nats,
    Raw,
    connect,
    login,
    packet,
    text,
)


def test_subjects_headers_and_refusals_are_those_of_nats_server(start, paho):
    def observe(node):
        nats, client, seen = Nats(node.port, "*.>"), paho(node.mqtt, V3), []
        for topic, qos in [("a/b", 0), ("/a", 1), ("a/", 2), ("a//b", 0), ("/", 0), ("a.b/c", 1)]:
            client.publish(topic, "x", qos)
            while (message := nats.next())[0].startswith("$"):
                pass
            seen.append(message)
        client.subscribe("from/#", 1)
        nats.publish("from./.a//b", "y", "Some: header\r\n")
        message = client.next()
        seen.append((message.topic, message.qos, message.payload))
        raw = Raw.connected(node.mqtt, "raw")
        seen += [raw.subscribe(filter, 1) for filter in ["a/#/b", "a\tb", "$MQTT/x", "$share/g/t"]]
        client.publish("spBv1.0/group/NBIRTH/edge", "born")
        # nats-server may acknowledge the message before it has retained it.
        until(lambda: client.subscribe("$sparkplug/#") == 0 and not client.messages.empty())
        seen.append(client.next().topic)
        refused = [
            connect("a", 6),
            connect("", flags=0),
            connect("a", flags=0x82, tail=text("")),
            connect("a", flags=0x42, tail=text("password")),
            packet(0x10, text("MQIsdp") + b"\3\2\0\0" + text("a")),
        ]
        return seen + [Raw(node.mqtt, first).read() for first in refused]

    assert observe(start()[0]) == observe(start(kind=NatsServer)[0])


@pytest.mark.parametrize("kind", [Levee, NatsServer])
def test_connect_and_disconnect_events_have_the_client_id(start, paho, kind):
    accounts = "SYS { users: [{user: admin}] }, A { jetstream: enabled, users: [{user: a, password: pw}] }"
    (node,) = start(kind=kind, top=f"accounts {{ {accounts} }}, system_account: SYS, no_auth_user: admin")
    events = Nats(node.port, "$SYS.ACCOUNT.A.*")

    paho(node.mqtt, V3, "sensor-17", prepare=login("a")).disconnect()

    clients = (json.loads(line).get("client", {}) for line in events.file if line.startswith(b"{"))
    ids = (client.get("client_id") for client in clients if client.get("client_type") == "mqtt")
    assert [next(ids), next(ids)] == ["sensor-17"] * 2


def test_a_nats_service_answers_an_mqtt_5_request(node, paho, name):
    service, client = Nats(node.port, f"{name}.ask"), paho(node.mqtt, V5)
    client.subscribe(f"{name}/answer", 1)

    client.publish(
        f"{name}/ask", "?", ResponseTopic=f"{name}/answer", CorrelationData=b"7", UserProperty=("Unit", "kg")
    )
    _, reply, header, _ = service.next()
    service.publish(reply, "!", "Nmqtt-Correlation: 7\r\nTrace: abc\r\n", reply="more.please")

    assert (reply, "\r\nUnit: kg\r\n" in header, "\r\nNmqtt-Correlation: 7\r\n" in header) == (
        f"{name}.answer",
        True,
        True,
    )
    answer = client.next().properties
    assert (answer.CorrelationData, answer.ResponseTopic) == (b"7", "more/please")
    assert answer.UserProperty == [("Trace", "abc")]


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_mappings_apply_to_publishes_and_wills(start, paho, qos):
    (node,) = start(top="mappings { 'old.*': 'new.$1' }")
    subscriber = paho(node.mqtt, V3)
    subscriber.subscribe("#", qos)
    publisher = paho(
        node.mqtt, V3, "id", expiry=1, prepare=lambda client: client.will_set("old/will", "x", qos)
    )

    publisher.publish("old/a", "x", qos)
    assert subscriber.next().topic == "new/a"
    publisher.drop()

    assert subscriber.next().topic == "new/will"


def test_a_weighted_mapping_retains_a_message_under_the_topic_that_it_delivers(start, paho):
    (node,) = start(top="mappings { 'in.*': [{dest: 'a.$1', weight: 50%}, {dest: 'b.$1', weight: 50%}] }")
    live, late = paho(node.mqtt, V3), paho(node.mqtt, V3)
    live.subscribe("#")

    for number in range(30):
        late.client.publish(f"in/{number}", "x", retain=True)
    late.subscribe("#")

    assert [live.next().topic for _ in range(30)] == [late.next().topic for _ in range(30)]


def test_a_space_has_an_encoding_in_subjects_and_permissions(start, paho):
    denied = "{ deny: 'home.Safe/%20Room' }"
    bob = f"{{user: bob, password: pw, permissions {{ publish: {denied}, subscribe: {denied} }} }}"
    (node,) = start(top=f"authorization {{ users: [{{user: ann, password: pw}}, {bob}] }}, no_auth_user: ann")
    nats, ann, bob = Nats(node.port, "home.>"), paho(node.mqtt, V5), paho(node.mqtt, V5, prepare=login("bob"))
    assert [bob.subscribe(filter, 1) for filter in ["home/Safe Room", "home/#"]] == [0x87, 1]
    ann.subscribe("home/Safe Room", 1)
    lookalikes = {"home/Safe%20Room": "home.Safe%20Room", "home/Safe/%20Room": "home.Safe.%20Room"}

    for topic in ["home/Safe Room", *lookalikes]:
        bob.publish(topic, "bob")
    ann.publish("home/Safe Room", "ann")

    assert [nats.next()[0] for _ in range(3)] == [*lookalikes.values(), "home.Safe/%20Room"]
    assert ann.payloads(1) == ["ann"]
    assert [bob.next().topic for _ in lookalikes] == list(lookalikes)
    nats.publish("home.Living/%20Room", "nats")
    assert bob.next().topic == "home/Living Room"


def test_a_binary_password_is_compared_in_its_percent_encoding(node, start, paho):
    (guarded,) = start(top="authorization { user: device, password: '%FFa%00' }")

    def code(node, password):
        return paho(node.mqtt, V5, prepare=login("device", password)).code

    assert [code(node, b"\xff\xfe"), code(guarded, b"\xffa\0"), code(guarded, b"\xfea\0")] == [0, 0, 0x87]


def test_malformed_flags_close_the_connection(node, name):
    for flags in [0x03, 0x0A, 0x12, 0x22]:
        assert Raw(node.mqtt, connect(name, V3, flags)).read() is None
        kind, body = Raw(node.mqtt, connect(name, V5, flags)).read()
        assert (kind, body[1]) == (CONNACK, 0x81)
    for options in [0x03, 0x05, 0x11, 0x81]:
        client = Raw.connected(node.mqtt, name)
        client.send(0x82, b"\0\1" + text("a") + b"\0" + text("b") + bytes([options]))
        assert client.read() is None


def test_a_mosquitto_bridge_connects_at_once_and_gets_no_echo(node, start, paho, name):
    central = paho(node.mqtt, V5)
    central.publish(f"{name}/down", "retained", retain=True)
    central.subscribe(f"{name}/up", 1)
    bridge = f"connection {name}\naddress 127.0.0.1:{node.mqtt}\ntopic {name}/# both 1\nrestart_timeout 600\n"
    (mosquitto,) = start(kind=Mosquitto, more=bridge)
    local = paho(mosquitto.mqtt, V5)
    local.subscribe(f"{name}/#", 1, retainAsPublished=True)
    assert local.payloads(1) == ["retained"]

    local.publish(f"{name}/up", "own")
    assert central.payloads(1) == ["own"]
    central.publish(f"{name}/down", "update", retain=True)

    received = [(message.payload, message.retain) for message in (local.next(), local.next())]
    assert received == [(b"own", False), (b"update", True)]


def test_both_sides_of_a_leaf_link_have_their_own_sessions_and_share_messages(start, paho):
    port = free_port()
    (hub,) = start(top=f"leafnodes {{ listen: '127.0.0.1:{port}' }}")
    (leaf,) = start(top=f"leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{port}' }}] }}")
    clients = [paho(node.mqtt, V5, "same", expiry=60) for node in (hub, leaf)]
    for client in clients:
        client.subscribe("a", 2)
    for listening, publishing in [(hub, leaf), (leaf, hub)]:
        Nats(listening.port, listening.name).probe(Nats(publishing.port, "unused"), listening.name)

    for number, client in enumerate(clients):
        client.publish("a", str(number), 2)

    assert [sorted(client.payloads(2)) for client in clients] == [["0", "1"]] * 2
    assert all(client.closed.empty() for client in clients)


def test_each_cluster_of_a_super_cluster_keeps_the_messages_for_its_own_sessions(start, paho):
    ports = {"east": free_port(), "west": free_port()}
    remotes = ", ".join(f"{{ name: {name}, url: 'nats://127.0.0.1:{port}' }}" for name, port in ports.items())
    east, west = (
        start(
            top=f"gateway {{ name: {name}, listen: '127.0.0.1:{port}', gateways: [{remotes}] }}",
            jetstream=f"domain: {name}",
        )[0]
        for name, port in ports.items()
    )
    clients = [paho(node.mqtt, V5, "same", expiry=60) for node in (east, west)]
    for client in clients:
        client.subscribe("a", 2)
        client.publish("elsewhere", "", 1, retain=True)
    for listening, publishing in [(east, west), (west, east)]:
        Nats(listening.port, listening.name).probe(Nats(publishing.port, "unused"), listening.name)

    for qos, client in enumerate(clients, 1):
        client.publish("a", str(qos), qos, retain=qos == 2)

    assert [sorted(client.payloads(2)) for client in clients] == [["1", "2"]] * 2
    late = paho(east.mqtt, V5)
    late.subscribe("a", 1)
    assert late.payloads(1) == ["2"]


def test_overlapping_filters_deliver_one_copy_at_the_highest_qos(node, paho, name):
    client = paho(node.mqtt, V5)
    client.subscribe(f"{name}/+/c", 1, identifier=1)
    client.subscribe(f"{name}/b/+", 2, identifier=2)

    for topic in ["b/c", "x/y", "x/c"]:
        client.publish(f"{name}/{topic}", topic, 2)

    received = [
        (m.payload, m.qos, sorted(m.properties.SubscriptionIdentifier))
        for m in (client.next(), client.next())
    ]
    assert sorted(received) == [(b"b/c", 2, [1, 2]), (b"x/c", 1, [1])]


@pytest.mark.parametrize(("granted", "published"), [(0, 0), (0, 1), (1, 0), (1, 1)])
def test_overlapping_filters_deliver_one_copy_if_one_has_qos_0(node, paho, name, granted, published):
    client = paho(node.mqtt, V5)
    client.subscribe(f"{name}/#", 0, identifier=1)
    client.subscribe(f"{name}/+", granted, identifier=2)
    client.subscribe(f"{name}/b", 0, identifier=3)

    def receive(topic):
        client.publish(f"{name}/{topic}", topic, published)
        message = client.next()
        return message.payload, message.qos, sorted(message.properties.SubscriptionIdentifier)

    qos = min(granted, published)
    assert receive("b") == (b"b", qos, [1, 2, 3])
    assert receive("c/d") == (b"c/d", 0, [1])
    client.unsubscribe(f"{name}/#")
    assert receive("b") == (b"b", qos, [2, 3])
    assert receive("c") == (b"c", qos, [2])


def test_a_wildcard_subscriber_sees_no_internal_traffic(start, paho):
    (node,) = start()
    everything, client = paho(node.mqtt, V3), paho(node.mqtt, V3, "id", expiry=1)
    everything.subscribe("#", 1)
    client.subscribe("a", 1)
    client.disconnect()

    everything.publish("a", "1", retain=True)
    everything.publish("$MQTT/retained/a", "forged")
    resumed = paho(node.mqtt, V3, "id", expiry=1)
    resumed.subscribe("+", 0)
    assert resumed.payloads(2) == ["1", "1"]
    resumed.publish("end", "2")

    assert everything.payloads(2) == ["1", "2"]


@pytest.mark.slow
def test_thousands_of_retained_messages_and_a_large_backlog_arrive(node, paho, name):
    publisher, absent = paho(node.mqtt, V3), paho(node.mqtt, V3, name, expiry=1)
    absent.subscribe(f"{name}/large", 1)
    absent.disconnect()
    for number in range(2000):
        publisher.client.publish(f"{name}/r/{number}", str(number), retain=True)
    # More than max_pending.
    for number in range(80):
        publisher.publish(f"{name}/large", bytes([number]) * 1_000_000)

    resumed = paho(node.mqtt, V3, name, expiry=1)
    publisher.subscribe(f"{name}/r/+")

    assert publisher.payloads(2000) == [str(number) for number in range(2000)]
    assert [resumed.next().payload[0] for _ in range(80)] == list(range(80))


def test_a_wildcard_finds_its_few_retained_messages_among_many(node, paho, name):
    client = paho(node.mqtt, V3)
    for number in range(1500):
        client.client.publish(f"{name}/{number}/s{number}", str(number), retain=True)

    # Enough lookups of each form for the stream to index its subjects for them.
    for number in range(0, 1500, 30):
        client.subscribe(f"{name}/{number}/#")
        client.subscribe(f"{name}/+/s{number + 1}")

        assert client.payloads(2) == [str(number), str(number + 1)]


def test_a_retained_message_that_waits_for_a_slot_does_not_follow_its_update(node, paho, name):
    publisher = paho(node.mqtt, V5)
    for topic in "abc":
        publisher.publish(f"{name}/{topic}", f"old {topic}", retain=True)
    subscriber = Raw.connected(node.mqtt, name, V5, properties=b"\x21\0\1")
    subscriber.subscribe(f"{name}/+", 1)
    _, id, _ = subscriber.message()

    publisher.publish(f"{name}/b", "new b", 0, retain=True)

    assert subscriber.read()[1].endswith(b"new b")
    subscriber.ack(PUBACK, id)
    assert subscriber.message()[2] == b"old c"


def test_single_subscribes_do_not_rewrite_the_session_and_its_consumer_each_time(start, paho):
    (node,) = start(mqtt="max_filters: 1200")
    hub, publisher = paho(node.mqtt, V5, "hub", expiry=600), paho(node.mqtt, V5)
    creates, writes = Nats(node.port, "$JS.API.CONSUMER.CREATE.>"), Nats(node.port, "$MQTT.session.>")
    topics = [f"home/{number}/state" for number in range(1200)]

    assert [hub.subscribe(topic, 1) for topic in [*topics, "one/more"]] == [1] * 1200 + [0x97]

    for topic in ["home/other/state", topics[0], topics[-1]]:
        publisher.publish(topic, topic)
    assert hub.payloads(2) == [topics[0], topics[-1]]
    until(lambda: node.consumer_filters() == [{topic.replace("/", ".") for topic in topics}])
    for nats, end in [(creates, "$JS.API.CONSUMER.CREATE.end"), (writes, "$MQTT.session.end")]:
        nats.publish(end, "")
        # All filters in each of 1200 requests would be 20 MB.
        assert 0 < sum(nats.sizes_before(end)) < 4_000_000
    until(lambda: "at most 1200 filters (mqtt.max_filters" in node.log.read_text())


def test_a_client_that_leaves_while_it_subscribes_queues_only_what_it_asked_for(start, paho):
    (node,) = start()
    hub, topics = paho(node.mqtt, V3, "hub", expiry=1), [f"home/{number}" for number in range(300)]
    hub.subscribe(topics[0], 1)
    assert hub.subscribe_all(topics[1:], 1, per_packet=1) == [1] * 299

    hub.disconnect()

    until(lambda: node.consumer_filters() == [{topic.replace("/", ".") for topic in topics}])
    until(lambda: node.stream("$MQTT_sessions")["state"]["messages"] == 2)


@pytest.mark.parametrize(("limit", "granted"), [("", [1, 1, 1]), ("max_consumers: 2", [1, 1, 0x97])])
def test_only_the_account_limits_the_sessions_with_queues(start, paho, limit, granted):
    accounts = f"accounts {{ A {{ jetstream {{ {limit} }}, users: [{{user: a}}] }} }}, no_auth_user: a"
    (node,) = start(top=accounts, jetstream="limits { default_max_consumers: 1 }")

    assert [paho(node.mqtt, V5).subscribe("a", 1) for _ in granted] == granted


def test_a_member_that_leaves_returns_its_shared_messages(node, paho, name):
    leaving, staying = Raw.connected(node.mqtt, name, V5), paho(node.mqtt, V5)
    assert leaving.subscribe(f"$share/g/{name}", 2) == 1
    staying.publish(name, "job")
    leaving.message()
    staying.subscribe(f"$share/g/{name}", 1)

    leaving.close()

    # Sooner than ack_wait.
    assert staying.messages.get(timeout=20).payload == b"job"


def test_a_shared_message_goes_to_a_member_that_may_receive_it(start, paho):
    limited = "{user: limited, password: pw, permissions { subscribe { deny: 'm.secret' } } }"
    nodes = start(3, top=f"authorization {{ users: [{{user: full}}, {limited}] }}, no_auth_user: full")
    publisher = paho(nodes[0].mqtt, V5)
    near = leader(nodes, "$MQTT_messages")
    far = next(node for node in nodes if node is not near)
    denied = paho(near.mqtt, V5, prepare=login("limited"))
    denied.subscribe("$share/g/m/#", 1)

    def send(*payloads):
        for payload in payloads:
            publisher.publish("m/secret", payload)

    def stored():
        return near.stream("$MQTT_messages")["state"]["messages"]

    send("no member may have it")
    until(lambda: stored() == 0)

    permitted = paho(far.mqtt, V3, "permitted", expiry=1)
    permitted.subscribe("$share/g/m/#", 1)
    sent = [f"{number:02}" for number in range(20)]
    send(*sent)
    assert sorted(permitted.payloads(20)) == sent
    until(lambda: stored() == 0)

    naks = Nats(near.port, "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.>")
    permitted.disconnect()
    until(lambda: far.get("/connz?mqtt_client=permitted")["num_connections"] == 0)
    send("while it is away")
    until(lambda: naks.file.readline().startswith(b"MSG"))
    assert paho(far.mqtt, V3, "permitted", expiry=1).payloads(1) == ["while it is away"]
    assert denied.messages.empty()


BAD = {
    "QoS 3": (b"\x36\x06\0\1a\0\1\0", 0x81),
    "length of five bytes": (b"\x30\xff\xff\xff\xff\x7f", 0x81),
    "oversized, by its header alone": (b"\x30\xff\xff\xff\x7f", 0x95),
    "over max_payload with its header": (packet(0x30, text("a") + b"\0" + bytes((1 << 20) - 24)), 0x95),
    "truncated topic": (packet(0x30, b"\0\x09a"), 0x81),
    "wildcard in a topic": (packet(0x30, text("a/#") + b"\0"), 0x90),
    "tab in a topic": (packet(0x30, text("a\tb") + b"\0"), 0x90),
    "line break in a topic": (packet(0x30, text("a\r\nPUB") + b"\0"), 0x90),
    "invalid UTF-8": (packet(0x30, text(b"\xff") + b"\0"), 0x90),
    "long topic": (packet(0x30, text("a" * 5000) + b"\0"), 0x90),
    "line break in a property": (packet(0x30, text("a") + b"\x08\x26" + text("k") + text("\r\n")), 0x81),
    "unknown alias": (packet(0x30, text("") + b"\3\x23\0\1"), 0x82),
    "SUBSCRIBE without filters": (packet(0x82, b"\0\1\0"), 0x82),
    "reserved flags": (packet(0x80, b"\0\1\0" + text("a") + b"\0"), 0x81),
    "reserved options": (packet(0x82, b"\0\1\0" + text("a") + b"\x41"), 0x81),
    "second CONNECT": (connect("again", V5), 0x82),
}


def test_a_bad_packet_closes_only_its_connection_and_names_the_cause(node, paho, name):
    bystander = paho(node.mqtt, V5)
    bystander.subscribe(name, 1)

    for case, (bytes_, code) in BAD.items():
        client = Raw.connected(node.mqtt, name, V5)
        client.socket.sendall(bytes_)
        kind, body = client.read()
        assert (kind, body[0], len(body) > 10, client.read()) == (DISCONNECT, code, True, None), case
    for first in [b"GET / HTTP/1.1\r\n\r\n", b"\x10\xff\xff\x7f", packet(0x10, text("MQTT") + b"\4")]:
        assert Raw(node.mqtt, first).read() is None

    bystander.publish(name, bytes((1 << 20) - 25))
    assert len(bystander.next().payload) == (1 << 20) - 25


@pytest.mark.slow
def test_silent_connections_have_deadlines_and_a_slow_subscriber_is_closed(start, paho):
    (node,) = start(top="max_pending: 2MB", mqtt="authorization { token: pw, timeout: 0.5 }")
    credentials = {"flags": 0xC2, "tail": text("any") + text("pw")}
    unfinished = Raw(node.mqtt, connect("a")[:5])
    idle, slow = (
        Raw.connected(node.mqtt, "idle", V5, keep_alive=1, **credentials),
        Raw.connected(node.mqtt, "slow", **credentials),
    )
    slow.subscribe("flood", 0)
    publisher = paho(node.mqtt, V3, prepare=login("any"))

    def is_closed():
        publisher.publish("flood", bytes(500_000), 0)
        return node.get("/varz")["slow_consumers"] == 1

    until(is_closed)

    assert unfinished.read() is None
    kind, body = idle.read()
    assert (kind, body[0]) == (DISCONNECT, 0x8D)


def test_permissions_and_accounts_apply_and_follow_a_reload(start, paho):
    def accounts(denied, more=""):
        limited = f"permissions: {{ publish: 'open.>', subscribe: {{ deny: '{denied}' }} }}"
        bob = f"{{user: bob, password: pw, {limited}}}"
        eve = "{user: eve, password: pw, connection_types: [STANDARD]}"
        return f"""accounts {{
            A {{ jetstream: enabled, users: [{{user: ann, password: pw}}, {bob}] }}
            B {{ jetstream: enabled, users: [{{user: cat, password: pw}} {more}] }}
            C {{ users: [{{user: dan, password: pw}}, {eve}] }}
        }}"""

    (node,) = start(top=accounts("open.secret", ", {user: fay, password: pw}"))
    ids = {"ann": "same", "bob": "b", "cat": "same", "fay": "f"}
    ann, bob, cat, fay = (paho(node.mqtt, V5, id, prepare=login(user)) for user, id in ids.items())
    refusals = [("ann", "wrong"), ("eve", "pw"), ("dan", "pw")]
    connacks = [Raw(node.mqtt, connect("x", flags=0xC2, tail=text(u) + text(p))).read() for u, p in refusals]
    assert connacks == [(CONNACK, b"\0\5"), (CONNACK, b"\0\5"), (CONNACK, b"\0\3")]
    ann.publish("open/secret", "retained secret", retain=True)
    assert [bob.subscribe(filter, 1) for filter in ["open/secret", "open/#"]] == [0x87, 1]
    ann.subscribe("closed", 1)
    raw = Raw.connected(node.mqtt, "raw", V5, flags=0xC2, tail=text("bob") + text("pw"))
    raw.publish("closed", b"denied", 1)
    assert raw.expect(PUBACK, 1) == b"\x87"

    cat.publish("open/a", "other account")
    for topic, qos in [("open/secret", 0), ("open/secret", 1), ("open/a", 1), ("closed", 1)]:
        ann.publish(topic, topic, qos)
    assert (bob.payloads(1), ann.payloads(1)) == (["open/a"], ["closed"])

    node.reload(top=accounts("open.a"))
    assert fay.closed.get(timeout=TIMEOUT) == 0x87
    bob.publish("open/secret", "reloaded")
    for topic, qos in [("open/a", 0), ("open/a", 1), ("open/secret", 1)]:
        ann.publish(topic, topic, qos)
    assert bob.payloads(2) == ["reloaded", "open/secret"]


@pytest.mark.parametrize("version", [V3, V5])
def test_websocket_clients_connect_at_their_path_and_show_in_monitoring(node, paho, name, version):
    client = paho(node.websocket, version, name, transport="websockets")
    client.subscribe(name, 1)

    paho(node.mqtt, version).publish(name, "x" * 100_000)

    assert client.payloads(1) == ["x" * 100_000]
    (connection,) = node.get(f"/connz?mqtt_client={name}&subs=1")["connections"]
    assert (connection["type"], connection["subscriptions_list"], connection["out_msgs"]) == (
        "mqtt",
        [name],
        1,
    )
    assert node.get("/varz")["mqtt"]["port"] == node.mqtt


def test_a_certificate_selects_the_user_over_tls(start, paho, tmp_path):
    certs = tmp_path / "certs"
    subprocess.run([LEVEE, "certs", "--dir", certs, "--site", "s", "--server", "n=127.0.0.1"], check=True)
    ca, cert, key = certs / "ca.pem", certs / "s" / "n.pem", certs / "s" / "n.key"
    tls = f"tls {{ cert_file: '{cert}', key_file: '{key}', ca_file: '{ca}', verify_and_map: true }}"
    (node,) = start(top="authorization { users: [{user: n}] }", mqtt=tls)
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)

    client = paho(node.mqtt, V5, prepare=lambda client: client.tls_set_context(context))
    client.subscribe("a", 2)
    client.publish("a", "x", 2)

    assert client.payloads(1) == ["x"]
    assert node.get("/connz?auth=1")["connections"][0]["authorized_user"] == "n"
    assert (Raw(node.mqtt, connect("plain")).read() or [0])[0] != CONNACK


def test_the_options_of_the_block_apply(start, paho):
    (node,) = start(mqtt="ack_wait: 300ms, reject_qos2_publish: true, downgrade_qos2_subscribe: true")
    client = Raw.connected(node.mqtt, "a")
    assert client.subscribe("a", 2) == 1

    paho(node.mqtt, V3).publish("a", "x")
    _, id, _ = client.message()

    assert client.message() == (DUP | 2, id, b"x")
    assert Raw(node.mqtt, connect("b", flags=0x16, tail=text("a") + text("will"))).read() == (
        CONNACK,
        b"\0\x10",
    )
    rejected = Raw.connected(node.mqtt, "c")
    rejected.publish("a", b"x", 2)
    assert rejected.read() is None


@pytest.mark.parametrize(
    ("config", "error"),
    [
        ("jetstream: disabled, mqtt { port: 1883 }", "mqtt requires JetStream to be enabled"),
        (
            "mqtt { port: 1883, max_ack_pending: 70000 }",
            "c.conf:1:19: max_ack_pending must be between 0 and 65535",
        ),
        ("mqtt { port: 1883, colour: red }", 'unknown field "colour"'),
        ("jetstream {}, mqtt { port: 1883, no_auth_user: x }", '"x" not present as user'),
    ],
)
def test_an_invalid_block_is_refused(tmp_path, config, error):
    (tmp_path / "c.conf").write_text(config)

    result = subprocess.run(
        [LEVEE, "-t", "-c", tmp_path / "c.conf"], capture_output=True, text=True, check=False
    )

    assert (result.returncode, error in result.stdout + result.stderr) == (1, True), result


def test_a_full_account_refuses_a_publish_instead_of_acknowledging_it(start, paho):
    (node,) = start(
        top="accounts { A { jetstream { max_store: 1MB }, users: [{user: a}] } }, no_auth_user: a"
    )
    absent = paho(node.mqtt, V3, "absent", expiry=1)
    absent.subscribe("a", 1)
    absent.disconnect()
    publisher = Raw.connected(node.mqtt, "publisher", V5)

    acknowledged = 0
    while publisher.publish("a", bytes(100_000), 1) or (response := publisher.read())[0] == PUBACK:
        acknowledged += 1

    assert (response[0], response[1][0]) == (DISCONNECT, 0x97)
    resumed = paho(node.mqtt, V3, "absent", expiry=1)
    assert len(resumed.payloads(acknowledged)) > 5


@pytest.mark.parametrize("how", [pytest.param(signal.SIGTERM, marks=pytest.mark.slow), signal.SIGKILL])
def test_sessions_and_retained_messages_survive_a_restart(start, paho, how):
    (node,) = start()
    subscriber, transient = Raw.connected(node.mqtt, "s", flags=0), paho(node.mqtt, V5)
    subscriber.subscribe("a", 2)
    transient.subscribe("b", 1)
    transient.publish("a", "kept", 2, retain=True)
    _, id, _ = subscriber.message()

    node.kill(how)
    node.start()
    node.ready()

    assert how == signal.SIGKILL or transient.closed.get(timeout=TIMEOUT) == 0x8B
    resumed = Raw.connected(node.mqtt, "s", flags=0)
    # Sooner than ack_wait.
    resumed.socket.settimeout(20)
    assert resumed.message() == (DUP | 4, id, b"kept")
    late = paho(node.mqtt, V3)
    late.subscribe("a")
    assert late.payloads(1) == ["kept"]
    # The consumer of the session without an expiry is deleted, if need be by a sweep.
    until(lambda: node.stream("$MQTT_messages")["state"]["consumer_count"] == 1)
