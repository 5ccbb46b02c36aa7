"""Topics and groups fail over to a standby site."""

import pytest
from confluent_kafka import KafkaError
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import JavaGroups, Kafka, pairs, rows, values
from support.sites import site
from wire import Wire, batch, leader, records

GROUPS = "$KAFKA_groups"
FROM_EAST = ("--from", "east", "--all", "--keep-clients", "--yes")


@pytest.fixture
def two_sites(servers):
    return servers.start_sites()


def catch_up(east, west, streams):
    def ends(node):
        return [node.request(f"$JS.API.LEVEE.SITE.INFO.{stream}").get("last_seq") for stream in streams]

    until(lambda: ends(west) == ends(east))


def test_a_group_and_a_producer_continue_after_a_promotion(two_sites):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    active.create("shop.paid", 3)
    active.create("retried")
    sent = active.produce("shop.paid", pairs(60))
    first = active.consume("billing", "shop.paid", 25)
    early, late = batch(b"a", b"b", producer=(7, 0, 0)), batch(b"c", producer=(7, 0, 2))
    origin, wire = Wire(leader([east], "retried")), Wire(west)
    assert origin.produce("retried", early) == [(0, 0)]
    site(west, "protect", *FROM_EAST)
    assert origin.produce("retried", late) == [(0, 2)]
    catch_up(east, west, east.names())
    before = origin.topic("shop.paid")

    assert rows(standby.read("shop.paid")) == rows(sent)
    assert wire.topic("shop.paid").topic_id == before.topic_id
    assert wire.coordinator().error_code == KafkaError.COORDINATOR_NOT_AVAILABLE
    assert wire.produce("retried", batch(b"refused"))[0][0] != 0

    east.kill()
    site(west, "promote", *FROM_EAST, "--no-gap")

    after = wire.topic("shop.paid")
    assert (wire.metadata("shop.paid").cluster_id, after.topic_id) == ("shop", before.topic_id)
    assert after.partitions[0].leader_epoch > before.partitions[0].leader_epoch
    sent += standby.produce("shop.paid", pairs(10, 60))
    assert rows(first + standby.consume("billing", "shop.paid", 45)) == rows(sent)
    assert (
        west.publish(f"kafka.shop:paid.{sent[0].key().decode()}")["stream"]
        == f"shop:paid~{sent[0].partition()}"
    )
    new = batch(b"d", producer=(7, 0, 3))
    assert [wire.produce("retried", one) for one in (early, late, new)] == [[(0, 0)], [(0, 2)], [(0, 3)]]
    assert records(wire.fetch("retried")) == list(enumerate([b"a", b"b", b"c", b"d"]))

    east.restart()
    until(lambda: [p.leader_id for p in Wire(east).topic("shop.paid").partitions] == [-1] * 3)


def test_an_offset_beyond_the_standby_continues_at_the_first_new_record(two_sites, java):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    groups = JavaGroups(java, standby, "orders")
    active.produce("orders", pairs(10))
    active.commit("billing", "orders", {0: 0})
    site(west, "protect", *FROM_EAST)
    catch_up(east, west, ["orders", GROUPS])
    # The commits get ahead of the records, because only the topic is promoted while the sites are apart.
    west.kill()
    active.produce("orders", pairs(5, 10))
    active.consume("billing", "orders", 15)
    for group in groups.names:
        active.commit(group, "orders", {0: 15})
    east.kill()
    west.restart()
    west.api("LEVEE.SITE.PROMOTE.orders", **{"from": "east"})
    east.restart()
    catch_up(east, west, [GROUPS])
    east.kill()
    west.api(f"LEVEE.SITE.PROMOTE.{GROUPS}", **{"from": "east"})

    new = rows(standby.produce("orders", pairs(8, 100)))

    assert new[0][1] == 10 and standby.committed("billing") == {0: 10}
    groups.join("a")
    assert rows(standby.consume("billing", "orders", 8)) == new
    assert standby.committed("billing") == {0: 18}
    until(lambda: groups.follow() or list(groups.records.values()) == [new] * 2)


def test_groups_fetches_and_backups_cross_the_gap_of_a_promotion(two_sites, backup):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    active.create("orders", 2)
    sent = active.produce("orders", pairs(10))
    first = active.consume("billing", "orders", 4)
    site(west, "protect", *FROM_EAST)
    catch_up(east, west, east.names())
    east.kill()

    site(west, "promote", *FROM_EAST)

    assert rows(standby.read("orders")) == rows(sent)
    backup(west, "create")
    new = standby.produce("orders", pairs(10, 100))
    assert {one.partition() for one in new if one.offset() > 1 << 32} == {0, 1}
    assert rows(standby.read("orders", offset=50)) == rows(new)
    until(lambda: west.samples("levee_kafka_group_lag", group="billing") == [16])
    assert rows(first + standby.consume("billing", "orders", 16)) == rows(sent + new)
    backup(west, "create")
    backup(west, "restore", "--stream", "orders", "--overwrite", "--yes")
    assert rows(standby.read("orders")) == rows(sent + new)


@pytest.mark.slow
@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
def test_a_standby_that_missed_a_restore_caps_the_offsets_of_the_restored_topic(two_sites, backup, gap):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    active.produce("orders", pairs(10))
    active.consume("billing", "orders", 10)
    backup(east, "create")
    unread = active.produce("orders", pairs(5, 10))
    site(west, "protect", *FROM_EAST)
    catch_up(east, west, ["orders", GROUPS])
    # The topic's standby has diverged after this, while that of the groups goes on.
    backup(east, "restore", "--stream", "orders", "--overwrite", "--yes", gap)
    active.produce("orders", pairs(10, 100))
    active.consume("billing", "orders", 10)
    catch_up(east, west, [GROUPS])
    east.kill()

    for stream in ["orders", GROUPS]:
        west.api(f"LEVEE.SITE.PROMOTE.{stream}", **{"from": "east"})
    new = standby.produce("orders", pairs(20, 200))

    assert rows(standby.consume("billing", "orders", 25)) == rows(unread + new)


@pytest.mark.slow
@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
def test_a_source_of_a_restored_topic_skips_nothing_of_the_site_that_had_taken_over(two_sites, backup, gap):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    sent = active.produce("orders", pairs(10))
    backup(east, "create")
    site(west, "protect", "--from", "east", "--stream", "orders")
    catch_up(east, west, ["orders"])
    east.kill()
    west.api("LEVEE.SITE.PROMOTE.orders", **{"from": "east"})
    sent += standby.produce("orders", pairs(20, 200))
    west.kill()
    east.restart()
    backup(east, "restore", "--overwrite", "--yes", gap)
    sent += Kafka([east]).produce("orders", pairs(5, 100))
    east.create("copy", subjects=[], sources=[{"name": "orders"}])
    until(lambda: east.count("copy") == 15)

    west.restart()
    until(lambda: east.request("$JS.API.LEVEE.SITE.INFO.orders").get("role") == "fenced")
    site(east, "rejoin", "--from", "west", "--stream", "orders", "--yes")

    until(lambda: east.count("copy") == 35)
    assert sorted(values(Kafka([east]).read("copy"))) == sorted(values(sent))


def test_records_are_refused_while_their_copies_would_go_to_a_standby(two_sites):
    east, west = two_sites
    east.create("audit")
    east.create("orders", republish={"src": "orders.>", "dest": "audit.>"})
    site(west, "protect", *FROM_EAST)
    east.publish("orders.a")
    catch_up(east, west, ["audit", "orders"])
    east.kill()

    west.api("LEVEE.SITE.PROMOTE.orders", **{"from": "east"})

    assert Wire(west).produce("orders", batch(b"uncopied")) == [(KafkaError.INVALID_RECORD, -1)]
    assert west.count("orders") == 1


def test_zero_loss_mode_holds_after_a_switchover(two_sites):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    active.create("orders", 2)
    site(west, "protect", *FROM_EAST)
    east.update("orders", metadata=east.info("orders")["config"]["metadata"] | {"levee.sync_site": "west"})
    sent = active.produce("orders", pairs(20), enable_idempotence=True)
    assert west.count("orders~0") + west.count("orders~1") == 20

    site(west, "switchover", *FROM_EAST)

    sent += standby.produce("orders", pairs(20, 20), enable_idempotence=True)
    assert rows(active.read("orders")) == rows(sent)
    east.kill()
    assert Wire(west).produce("orders", batch(b"unconfirmed"))[0][0] != 0


def test_a_batch_whose_records_are_gone_is_known_after_a_switchover_and_a_restore(two_sites, backup):
    east, west = two_sites
    east.create("jobs")
    done, following = batch(b"a", b"b", producer=(7, 0, 0)), batch(b"c", producer=(7, 0, 2))
    assert Wire(east).produce("jobs", done) == [(0, 0)]
    east.api("STREAM.PURGE.jobs")
    site(west, "protect", *FROM_EAST)

    site(west, "switchover", *FROM_EAST)
    assert Wire(west).produce("jobs", done) == [(0, 0)]
    backup(west, "create")
    backup(west, "restore", "--stream", "jobs", "--overwrite", "--yes", "--no-gap")

    assert [Wire(west).produce("jobs", one) for one in (done, following)] == [[(0, 0)], [(0, 2)]]


def test_a_running_idempotent_producer_outlives_a_restore_that_loses_its_batches(servers, backup):
    (node,) = servers.start()
    kafka, errors = Kafka([node]), []
    kafka.create("orders")
    producer = kafka.producer(enable_idempotence=True)

    def send(value):
        producer.produce("orders", value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT) == 0

    send(b"kept")
    backup(node, "create")
    send(b"lost")
    backup(node, "restore", "--stream", "orders", "--overwrite", "--yes")
    send(b"new")
    send(b"newer")

    assert errors == [None] * 4
    assert [record.value() for record in kafka.read("orders")] == [b"kept", b"new", b"newer"]
