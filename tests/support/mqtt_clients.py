"""paho-mqtt with blocking calls, and raw MQTT and NATS clients for exact packets."""

import queue
import select
import socket
import struct

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from support.brokers import until
from support.harness import TIMEOUT

V3, V5 = mqtt.MQTTv311, mqtt.MQTTv5
CONNACK, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK, DISCONNECT = 0x20, 0x40, 0x50, 0x62, 0x70, 0x90, 0xE0
DUP = 8


def properties(kind, **values):
    result = Properties(kind)
    for name, value in values.items():
        setattr(result, name, value)
    return result


def login(user, password="pw"):
    return lambda client: client.username_pw_set(user, password)


class Paho:
    """`expiry` makes the session persistent; with MQTT 3.1.1 its value does not matter."""

    def __init__(self, port, version, id="", expiry=0, clean=None, prepare=None, transport="tcp", **connect):
        clean = not expiry if clean is None else clean
        self.client = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2,
            id,
            clean_session=clean if version == V3 else None,
            protocol=version,
            transport=transport,
            reconnect_on_failure=False,
        )
        self.messages, self.acks, self.closed = queue.Queue(), queue.Queue(), queue.Queue()
        self.client.on_connect = lambda _c, _u, *connack: self.acks.put(connack)
        self.client.on_subscribe = self.client.on_unsubscribe = self.on_codes
        self.client.on_message = lambda _c, _u, message: self.messages.put(message)
        self.client.on_disconnect = lambda _c, _u, _flags, code, _p: self.closed.put(code.value)
        if prepare:
            prepare(self.client)
        options = {}
        if version == V5:
            asked = properties(PacketTypes.CONNECT, SessionExpiryInterval=expiry, **connect)
            options = {"clean_start": clean, "properties": asked}
        self.client.connect("127.0.0.1", port, **options)
        self.client.loop_start()
        flags, code, self.announced = self.acks.get(timeout=TIMEOUT)
        self.session_present, self.code = flags.session_present, code.value

    def on_codes(self, _client, _userdata, _id, codes, _properties):
        self.acks.put([code.value for code in codes])

    def subscribe(self, filter, qos=0, identifier=None, **options):
        if options or identifier:
            given = (
                properties(PacketTypes.SUBSCRIBE, SubscriptionIdentifier=identifier) if identifier else None
            )
            self.client.subscribe(filter, options=mqtt.SubscribeOptions(qos, **options), properties=given)
        else:
            self.client.subscribe(filter, qos)
        return self.acks.get(timeout=TIMEOUT)[0]

    def subscribe_all(self, filters, qos, per_packet=500):
        """Sends all packets before it waits for the first SUBACK."""
        starts = range(0, len(filters), per_packet)
        for start in starts:
            self.client.subscribe([(filter, qos) for filter in filters[start : start + per_packet]])
        return [code for _ in starts for code in self.acks.get(timeout=TIMEOUT)]

    def unsubscribe(self, filter):
        self.client.unsubscribe(filter)
        return self.acks.get(timeout=TIMEOUT)

    def publish(self, topic, payload, qos=1, retain=False, **values):
        given = properties(PacketTypes.PUBLISH, **values) if values else None
        sent = self.client.publish(topic, payload, qos, retain, given)
        sent.wait_for_publish(TIMEOUT)
        assert sent.is_published()

    def next(self):
        return self.messages.get(timeout=TIMEOUT)

    def payloads(self, count):
        return [self.next().payload.decode() for _ in range(count)]

    def disconnect(self):
        self.client.disconnect()
        self.client.loop_stop()

    def drop(self):
        """Ends the connection without DISCONNECT."""
        self.client.socket().shutdown(socket.SHUT_RDWR)
        self.client.loop_stop()


def text(value):
    value = value.encode() if isinstance(value, str) else value
    return struct.pack(">H", len(value)) + value


def packet(kind, body=b""):
    length, rest = b"", len(body)
    while rest >= 128:
        length, rest = length + bytes([rest % 128 | 128]), rest // 128
    return bytes([kind]) + length + bytes([rest]) + body


def connect(id, version=V3, flags=2, keep_alive=0, properties=b"", tail=b""):
    properties = bytes([len(properties)]) + properties if version == V5 else b""
    header = text("MQTT") + struct.pack(">BBH", version, flags, keep_alive)
    return packet(0x10, header + properties + text(id) + tail)


class Raw:
    def __init__(self, port, first=b"", version=V3):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file, self.version = self.socket.makefile("rb"), version
        self.socket.sendall(first)

    @classmethod
    def connected(cls, port, id, version=V3, **options):
        client = cls(port, connect(id, version, **options), version)
        kind, body = client.read()
        assert (kind, body[1]) == (CONNACK, 0)
        client.session_present = body[0] == 1
        return client

    def read(self):
        """The first byte and the body of the next packet; None if the connection is closed."""
        try:
            if not (kind := self.file.read(1)):
                return None
        except ConnectionResetError:
            return None
        length, shift = 0, 0
        while (byte := self.file.read(1)[0]) >= 128:
            length, shift = length | (byte - 128) << shift, shift + 7
        return kind[0], self.file.read(length | byte << shift)

    def send(self, kind, body=b""):
        self.socket.sendall(packet(kind, body))

    def ack(self, kind, id):
        self.send(kind, struct.pack(">H", id))

    def expect(self, kind, id):
        found, body = self.read()
        assert (found, body[:2]) == (kind, struct.pack(">H", id))
        return body[2:]

    def properties(self, encoded=b""):
        return bytes([len(encoded)]) + encoded if self.version == V5 else b""

    def subscribe(self, filter, qos):
        self.send(0x82, b"\0\1" + self.properties() + text(filter) + bytes([qos]))
        return self.expect(SUBACK, 1)[-1]

    def publish(self, topic, payload, qos=0, id=1, flags=0, properties=b""):
        id = struct.pack(">H", id) if qos else b""
        self.send(0x30 | qos << 1 | flags, text(topic) + id + self.properties(properties) + payload)

    def message(self):
        """The flags, packet id and payload of the next packet, a PUBLISH with QoS 1 or 2."""
        kind, body = self.read()
        assert kind >> 4 == 3
        body = body[2 + int.from_bytes(body[:2], "big") :]
        payload = body[3 + body[2] :] if self.version == V5 else body[2:]
        return kind & 15, int.from_bytes(body[:2], "big"), payload

    def ping(self):
        """Fails if any other packet precedes the response."""
        self.send(0xC0)
        assert self.read() == (0xD0, b"")

    def close(self):
        self.file.close()
        self.socket.close()


class Nats:
    def __init__(self, port, subject):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.file = self.socket.makefile("rb")
        self.socket.sendall(
            f'CONNECT {{"verbose":false,"headers":true}}\r\nSUB {subject} 1\r\nPING\r\n'.encode()
        )
        while self.file.readline() != b"PONG\r\n":
            pass

    def publish(self, subject, payload, headers="", reply=""):
        block = f"NATS/1.0\r\n{headers}\r\n"
        line = f"HPUB {subject} {reply} {len(block)} {len(block) + len(payload)}"
        self.socket.sendall(f"{line}\r\n{block}{payload}\r\n".encode())

    def next(self):
        """The subject, reply subject, header block and payload of the next message with headers."""
        while not (line := self.file.readline().decode()).startswith("HMSG"):
            assert line
        _, subject, _, *reply, header, total = line.split()
        message = self.file.read(int(total) + 2).decode()
        return subject, "".join(reply), message[: int(header)], message[int(header) : -2]

    def sizes_before(self, last):
        """The sizes of the messages that precede one on this subject."""
        sizes = []
        while (line := self.file.readline().decode().split())[1:2] != [last]:
            if line[0].endswith("MSG"):
                sizes.append(len(self.file.read(int(line[-1]) + 2)))
        return sizes

    def probe(self, publisher, subject):
        """Has another client publish until a message arrives here."""
        until(lambda: publisher.publish(subject, "") or select.select([self.socket], [], [], 0.01)[0])
