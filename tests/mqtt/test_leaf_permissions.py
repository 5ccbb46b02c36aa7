"""The permissions of a leaf link apply to topics, whatever a message's QoS and retain flag."""

import pytest
from support.brokers import until
from support.harness import free_port
from support.mqtt_clients import V5, Nats

DENIED = "deny: 's.secret.>'"
ALLOWED = "allow: ['s.open.>', 'probe.>']"


@pytest.mark.parametrize(
    ("permissions", "remote"),
    [
        (f"publish {{ {DENIED} }}, subscribe {{ {DENIED} }}", ""),
        (f"publish {{ {ALLOWED} }}, subscribe {{ {ALLOWED} }}", ""),
        (f"publish {{ {ALLOWED} }}, subscribe {{ {ALLOWED} }}, allow_responses: true", ""),
        ("publish: '>'", "deny_imports: 's.secret.>', deny_exports: 's.secret.>'"),
    ],
    ids=["deny", "allow", "responses", "remote"],
)
def test_only_permitted_topics_cross_a_link(start, paho, permissions, remote):
    port = free_port()
    edge = f"{{ user: edge, password: pw, permissions {{ {permissions} }} }}"
    users = f"authorization {{ users: [{{ user: app, password: pw }}, {edge}] }}\nno_auth_user: app"
    (hub,) = start(top=f"{users}\nleafnodes {{ listen: '127.0.0.1:{port}' }}")
    (leaf,) = start(top=f"leafnodes {{ remotes: [{{ url: 'nats://edge:pw@127.0.0.1:{port}'\n{remote} }}] }}")

    # On the way up, the hub still has both retained messages that it sent.
    for way, sender, receiver, retained in [("down", hub, leaf, 1), ("up", leaf, hub, 3)]:
        publisher, subscriber = paho(sender.mqtt, V5), paho(receiver.mqtt, V5)
        subscriber.subscribe(f"s/+/{way}/#", 2)
        Nats(receiver.port, f"probe.{way}").probe(Nats(sender.port, "unused"), f"probe.{way}")

        # A denied message that crossed would arrive before the permitted one.
        for qos in [0, 1, 2]:
            for level in ["secret", "open"]:
                publisher.publish(f"s/{level}/{way}/{qos}", level, qos)
            assert subscriber.next().topic == f"s/open/{way}/{qos}"
        for level in ["secret", "open"]:
            publisher.publish(f"s/{level}/{way}/kept", level, 1, retain=True)
        assert subscriber.next().topic == f"s/open/{way}/kept"

        until(
            lambda node=receiver, count=retained: node.stream("$MQTT_retained")["state"]["messages"] >= count
        )
        late = paho(receiver.mqtt, V5)
        late.subscribe(f"s/+/{way}/kept", 1)
        assert late.next().topic == f"s/open/{way}/kept"
