"""Logins, TLS, permissions and accounts."""

import struct

import pytest
from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import NewPartitions, OffsetSpec
from kafka import KafkaProducer
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import JavaError, Kafka, pairs, refused, result, values
from support.operator_mode import NKey
from support.services import Certificates
from test_transactions import Librdkafka, check_committed, opened
from wire import Wire, frame

MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled, users [
        { user: ann, password: pw }
        { user: only-kafka, password: pw, allowed_connection_types: [KAFKA] }
        { user: only-nats, password: pw, allowed_connection_types: [STANDARD] }
        { user: writer, password: pw, permissions { publish: ["kafka.*"] } }
        { user: copier, password: pw, permissions { publish: ["kafka.*", "$KAFKA.transaction.copy.>"] } }
        { user: reader, password: pw, permissions {
            publish: ["$JS.API.CONSUMER.CREATE.orders.kafka", "$KAFKA.group.billing%2Eeu"]
            subscribe { deny: "kafka.orders.secret" } } }
      ] }
      BANK { jetstream: enabled, users [{ user: bob, password: pw }] }
    }
"""
API_VERSIONS, METADATA = frame(18, 0), frame(3, 1, bytes(4))


@pytest.fixture(scope="module")
def node(shared):
    return shared.start(top=ACCOUNTS)[0]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"))


def login(node, user, mechanism="PLAIN", password="pw", **settings):
    settings = {"security_protocol": "SASL_PLAINTEXT", **settings}
    return Kafka([node], sasl_mechanism=mechanism, sasl_username=user, sasl_password=password, **settings)


def java_login(user, mechanism, password="pw"):
    module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"
    jaas = f'org.apache.kafka.common.security.{module} required username="{user}" password="{password}";'
    return {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": mechanism, "sasl_jaas_config": jaas}


def wire_login(node, user, expect=0, password="pw"):
    wire, token = Wire(node), f"\0{user}\0{password}".encode()
    assert wire.exchange(frame(17, 1, b"\0\5PLAIN"))[4:6] == bytes(2)
    assert wire.exchange(frame(36, 0, struct.pack(">i", len(token)) + token))[4:6] == struct.pack(
        ">h", expect
    )
    return wire


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_clients_log_in(node, java, name, mechanism):
    kafka = login(node, "only-kafka", mechanism)
    kafka.create(name)

    kafka.produce(name, [("k", "confluent")])
    kafka.kcat("-P", "-t", name, stdin="kcat\n")
    producer = KafkaProducer(
        bootstrap_servers=kafka.bootstrap,
        security_protocol="SASL_PLAINTEXT",
        sasl_mechanism=mechanism,
        sasl_plain_username="ann",
        sasl_plain_password="pw",
    )
    producer.send(name, b"python").get(TIMEOUT)
    producer.close()

    assert [value for *_, value in java.read(kafka, name, **java_login("ann", mechanism))] == [
        "confluent",
        "kcat",
        "python",
    ]
    for user, password in [("ann", "wrong"), ("nobody", "pw"), ("only-nats", "pw")]:
        with pytest.raises(JavaError, match="SaslAuthenticationException"):
            java.read(kafka, name, **java_login(user, mechanism, password))


def test_a_hashed_password_works_with_plain_and_not_with_scram(servers, java):
    hashed = "$2a$04$abcdefghijklmnopqrstuuyvPXIbu7xe6/CED2DzX8z6Si09MlzlW"
    (node,) = servers.start(top=f"authorization {{ users [{{ user: ann, password: '{hashed}' }}] }}")

    wire_login(node, "ann")

    for password in ("pw", hashed):
        with pytest.raises(JavaError, match="SaslAuthenticationException"):
            java.read(Kafka([node]), "orders", **java_login("ann", "SCRAM-SHA-256", password))


def test_plain_carries_a_token(servers):
    (node,) = servers.start(top="authorization { token: s3cr3t }")
    kafka = login(node, "anyone", password="s3cr3t")

    kafka.produce("orders", [("k", "v")])

    assert values(kafka.consume("billing", "orders", 1)) == [b"v"]
    wire_login(node, "anyone", KafkaError.SASL_AUTHENTICATION_FAILED, "wrong")


def test_plain_carries_a_bearer_jwt(servers, tmp_path):
    operator, system, shop, user = (NKey(tmp_path, kind) for kind in "OAAU")
    unlimited = dict.fromkeys(["subs", "data", "payload"], -1)
    limits = unlimited | dict.fromkeys(["conn", "disk_storage", "streams", "consumer"], -1)
    (node,) = servers.start(
        top=f"""
        operator: '{operator.issue(operator, type="operator")}'
        system_account: {system.public}, resolver: MEMORY
        resolver_preload {{
          {system.public}: '{operator.issue(system, type="account")}'
          {shop.public}: '{operator.issue(shop, type="account", limits=limits)}'
        }}"""
    )
    bearer, plain = (shop.issue(user, type="user", bearer_token=on, **unlimited) for on in (True, False))
    kafka = login(node, "anyone", password=bearer)

    kafka.produce("orders", [("k", "v")])

    assert values(kafka.consume("billing", "orders", 1)) == [b"v"]
    wire_login(node, "anyone", KafkaError.SASL_AUTHENTICATION_FAILED, plain)


def test_before_the_login_only_small_requests_for_versions_are_served(node):
    wire = Wire(node)
    assert wire.exchange(API_VERSIONS)
    assert not wire.exchange(METADATA)
    assert not Wire(node).exchange(struct.pack(">i", (64 << 10) + 1))
    assert not wire_login(node, "nobody", KafkaError.SASL_AUTHENTICATION_FAILED).exchange(METADATA)
    response = Wire(node).exchange(frame(17, 1, b"\0\6GSSAPI"))
    assert response[5] == KafkaError.UNSUPPORTED_SASL_MECHANISM
    assert all(mechanism.encode() in response for mechanism in MECHANISMS)


def test_tls_with_a_password(servers, certificates, java):
    (node,) = servers.start(
        top=ACCOUNTS, kafka=f"tls {{ cert_file: '{certificates.cert}', key_file: '{certificates.key}' }}"
    )
    kafka = login(node, "ann", security_protocol="SASL_SSL", ssl_ca_location=certificates.ca)
    large = "v" * 500_000

    kafka.produce("orders", [("k", large)])

    settings = java_login("ann", "SCRAM-SHA-512") | {
        "security_protocol": "SASL_SSL",
        "ssl_truststore_type": "PEM",
    }
    assert java.read(kafka, "orders", **settings, ssl_truststore_location=certificates.ca) == [
        (0, 0, "k", large)
    ]
    with pytest.raises(JavaError, match="SslAuthenticationException"):
        java.read(kafka, "orders", **settings, ssl_truststore_location=certificates.other_ca)
    assert not Wire(node).exchange(API_VERSIONS).startswith(b"\0\0\0\1")


def test_a_certificate_names_the_user(servers, certificates, java):
    files = ", ".join(f"{key}: '{path}'" for key, path in certificates.mutual.items())
    accounts = ACCOUNTS.replace("{ user: bob,", "{ user: 'CN=test' }, { user: bob,")
    (node,) = servers.start(top=accounts, kafka=f"tls {{ {files}, verify_and_map: true }}")
    identity = {"ssl_certificate_location": certificates.cert, "ssl_key_location": certificates.key}
    kafka = Kafka([node], security_protocol="SSL", ssl_ca_location=certificates.ca, **identity)

    kafka.produce("loans", [("k", "v")])

    assert (node.names(user="bob"), node.names(user="ann")) == (["loans"], [])
    trust = {"ssl_truststore_type": "PEM", "ssl_truststore_location": certificates.ca}
    with pytest.raises(JavaError, match="SslAuthenticationException"):
        java.read(kafka, "loans", security_protocol="SSL", **trust)


def test_permissions_to_produce_fetch_and_use_a_group(node):
    ann, writer, reader = (login(node, user) for user in ("ann", "writer", "reader"))
    ann.create("orders", 2)
    secret = {"key": "k", "value": "secret", "headers": {"Nats-Subject": "kafka.orders.secret"}}
    for _ in range(2):
        writer.produce("orders", [("k", "public")])
        ann.produce("orders", [secret])

    assert [record.offset() for record in reader.read("orders", group="billing.eu")] == [0, 2]
    assert values(reader.consume("billing.eu", "orders", 2)) == [b"public"] * 2
    for attempt in (
        lambda: writer.produce("orders", [secret]),
        lambda: reader.produce("orders", [("k", "v")]),
        lambda: writer.offset("orders", OffsetSpec.latest()),
    ):
        with refused("TOPIC_AUTHORIZATION_FAILED"):
            attempt()
    assert wire_login(node, "writer").fetch("orders").error_code == KafkaError.TOPIC_AUTHORIZATION_FAILED
    with refused("GROUP_AUTHORIZATION_FAILED"):
        reader.consume("other", "orders", 1)
    with refused("GROUP_AUTHORIZATION_FAILED"):
        writer.committed("billing.eu")
    assert len(ann.read("orders")) == 4


def test_permissions_to_administer(node, name):
    ann, writer = login(node, "ann"), login(node, "writer")
    ann.produce(name, [("k", "v")])

    for attempt in (
        lambda: writer.create(f"{name}-new"),
        lambda: writer.produce(f"{name}-new", [("k", "v")]),
        lambda: writer.config(name),
        lambda: writer.alter(name, retention_ms="100"),
        lambda: result(writer.admin.create_partitions([NewPartitions(name, 2)])),
        lambda: result(writer.admin.delete_records([TopicPartition(name, 0, 1)])),
        lambda: result(writer.admin.delete_topics([name])),
    ):
        with refused("TOPIC_AUTHORIZATION_FAILED"):
            attempt()

    assert (node.names(name, "ann"), values(ann.read(name))) == ([name], [b"v"])


def test_accounts_have_their_own_topics_and_groups(node, name):
    ann, bob = login(node, "ann"), login(node, "bob")
    ann.produce(name, [("k", "shop")] * 2)
    ann.commit(name, name, {0: 2})
    assert bob.topics() == {}
    assert bob.admin.list_consumer_groups().result(TIMEOUT).valid == []

    bob.produce(name, [("k", "bank")])

    assert values(bob.consume(name, name, 1)) == [b"bank"]
    assert (ann.committed(name), bob.committed(name)) == ({0: 2}, {0: 1})
    result(bob.admin.delete_topics([name]))
    assert values(ann.read(name)) == [b"shop"] * 2


def test_a_reload_closes_the_connections_of_removed_and_narrowed_users(servers):
    (node,) = servers.start(top=ACCOUNTS)
    removed, narrowed, kept = (wire_login(node, user) for user in ("ann", "writer", "bob"))

    node.reload(top=ACCOUNTS.replace("{ user: ann, password: pw }", "").replace("kafka.*", "kafka.one"))

    assert not removed.read() and not narrowed.read()
    assert kept.exchange(METADATA)
    wire_login(node, "ann", KafkaError.SASL_AUTHENTICATION_FAILED)
    until(lambda: sum(node.samples("levee_kafka_connections")) == 1)


def test_a_transactional_id_needs_a_permission_and_belongs_to_its_account(node, name):
    ann, copier, bob = (login(node, user) for user in ("ann", "copier", "bob"))
    ann.create(name)
    with refused("TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        copier.producer(transactional_id="other-1").init_transactions(TIMEOUT)
    producer = copier.producer(transactional_id="copy-1")
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce(name, "one")

    bob.producer(transactional_id="copy-1").init_transactions(TIMEOUT)
    producer.commit_transaction(TIMEOUT)

    assert values(ann.read(name)) == [b"one"]


def test_a_stream_of_an_importing_account_stores_each_committed_record_once(servers):
    accounts = """
        no_auth_user: shop
        accounts {
          SHOP { jetstream: enabled, users [{ user: shop, password: pw }], exports [{ stream: "kafka.>" }] }
          AUDIT { jetstream: enabled, users [{ user: audit, password: pw }]
                  imports [{ stream { account: SHOP, subject: "kafka.>" }, prefix: shop }] }
        }
    """
    cluster = servers.start(3, top=accounts)
    kafka, audit = Kafka(cluster), login(cluster[0], "audit")
    cluster[0].api("STREAM.CREATE.kept", "audit", name="kept", subjects=["shop.kafka.>"])
    kafka.create("orders", 3)
    plain, aborted, committed = pairs(3000), pairs(30, 3000), pairs(3000, 4000)

    kafka.produce("orders", plain)
    writer = opened(Librdkafka(kafka, None, "shop"), "orders", aborted)
    writer.abort()
    opened(writer, "orders", committed).commit()

    until(lambda: cluster[0].api("STREAM.INFO.kept", "audit")["state"]["messages"] >= 6000)
    check_committed(audit, "kept", plain + committed)
    check_committed(kafka, "orders", plain + committed)
