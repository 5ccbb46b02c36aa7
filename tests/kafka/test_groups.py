"""Large groups, and groups that change their protocol."""

import contextlib
import struct
from itertools import chain

import pytest
from support.brokers import until
from support.kafka_clients import JavaGroups, pairs, result, rows
from wire import Wire, coordinator, frame


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def test_forty_members_on_400_topics_form_a_group(cluster, name):
    topics = b"".join(text(f"prod.inventory.public.table_name_{at:05}") for at in range(400))
    subscription = struct.pack(">hi", 0, 400) + topics + struct.pack(">i", -1)
    assignors = b"".join(text(one) + struct.pack(">i", len(subscription)) + subscription for one in "ab")
    join = text(name) + struct.pack(">ii", 60_000, 1000) + text("") + text("consumer") + struct.pack(">i", 2)
    node = coordinator(cluster)
    members = [Wire(node) for _ in range(40)]

    for member in members:
        member.socket.sendall(frame(11, 2, join + assignors))

    assert [struct.unpack_from(">h", member.read(), 8) for member in members] == [(0,)] * 40


@pytest.mark.parametrize("assignor", ["range", pytest.param("cooperative-sticky", marks=pytest.mark.slow)])
def test_a_group_moves_to_the_consumer_protocol_and_back_one_member_at_a_time(kafka, name, assignor):
    kafka.create(name, 4)
    members, sent, received = [], [], []
    classic = {"partition_assignment_strategy": assignor, "heartbeat_interval_ms": 100}

    def is_settled():
        for _, member in members:
            received.extend(member.consume(100, 0.02))
        owned = [[entry.partition for entry in member.assignment()] for _, member in members]
        return sorted(chain(*owned)) == [0, 1, 2, 3] and all(owned) and len(received) >= len(sent)

    def settle(protocol):
        sent.extend(kafka.produce(name, pairs(20, len(sent))))
        until(is_settled)
        assert result(kafka.admin.describe_consumer_groups([name])).type.name == protocol

    def start(**settings):
        closing = stack.enter_context(contextlib.ExitStack())
        member = closing.enter_context(kafka.consumer(name, enable_auto_commit=True, **settings))
        member.subscribe([name])
        members.append((closing, member))

    with contextlib.ExitStack() as stack:
        start(**classic)
        settle("CLASSIC")
        start(group_protocol="consumer")
        settle("CONSUMER")
        members.pop(0)[0].close()
        start(**classic)
        settle("CONSUMER")
        members.pop(0)[0].close()
        settle("CLASSIC")

    assert not any(record.error() for record in received)
    assert rows(received) == rows(sent)


@pytest.mark.slow
@pytest.mark.parametrize("assignor", ["RangeAssignor", "CooperativeStickyAssignor"])
def test_java_members_of_both_protocols_never_share_a_partition(kafka, java, name, assignor):
    kafka.create(name, 6)
    group = JavaGroups(java, kafka, name)
    group.owners, group.records = {name: {}}, {name: []}
    classic = {
        "partition_assignment_strategy": f"org.apache.kafka.clients.consumer.{assignor}",
        "heartbeat_interval_ms": 300,
    }

    def join(member, **settings):
        java("join", f"{name}/{member}", name, **kafka.settings, group_id=name, **settings)

    join("a", **classic)
    join("b", **classic)
    until(lambda: group.have_owners("aaabbb"))
    join("c", group_protocol="consumer")
    until(lambda: group.have_owners("aabbcc"))
    java("leave", f"{name}/a")
    until(lambda: group.have_owners("bbbccc"))
    join("d", **classic)
    until(lambda: group.have_owners("bbccdd"))
    java("leave", f"{name}/c")
    until(lambda: group.have_owners("bbbddd"))
