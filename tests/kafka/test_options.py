"""An operator's options outlast the requests of applications that do not know them."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.brokers import until
from support.harness import TIMEOUT
from support.sites import site

FROM_EAST = ("--from", "east", "--all", "--keep-clients", "--yes")


def keys(**named):
    return {f"levee.{name}": value for name, value in named.items()}


def options(node, stream, consumer=None):
    info = node.api(f"CONSUMER.INFO.{stream}.{consumer}") if consumer else node.info(stream)
    stored = info["config"]["metadata"]
    return {key.removeprefix("levee."): stored[key] for key in stored if key.startswith("levee.")}


def own(name, **more):
    """The configuration that an application has for its stream."""
    return {"name": name, "subjects": [f"{name}.>"], **more}


def worker(stream, action="", **more):
    """An application's request for its consumer C."""
    config = {"durable_name": "C", "ack_policy": "explicit", **more}
    return {
        "endpoint": f"CONSUMER.CREATE.{stream}.C",
        "stream_name": stream,
        "config": config,
        "action": action,
    }


def test_the_manual_has_the_table_of_options(node, name):
    page = (Path(__file__).parents[2] / "deploy/docs/reference/options.md").read_text()
    node.create(name)
    node.api(**worker(name))

    for owners, flags in ("streams", []), ("consumers", ["--consumer", "C"]):
        section = f"## Options of {owners}\n\n| option | takes | meaning |\n|---|---|---|\n"
        for one in json.loads(node.levee("option", "list", name, *flags, "--json"))["options"]:
            section += f"| `{one['name']}` | {one['values']} | {one['meaning']} |\n"

        assert f"{section}\n" in page, f"deploy/docs/reference/options.md must have:\n\n{section}"


@pytest.mark.parametrize("partitions", ["1", "2"])
def test_a_stream_and_its_consumer_keep_their_options_when_their_application_starts(node, name, partitions):
    node.create(name, metadata={"owner": "shop"})
    node.create(f"dead{name}")
    partitioned = f"partitions={partitions}"
    node.levee("option", "set", name, "compression=zstd", "levee.key=token:2", partitioned, "--yes")
    node.api(**worker(name, metadata=keys(key="token:2")))
    node.levee("option", "set", name, "--consumer", "C", f"dead_letter=dead{name}.c")
    last = name if partitions == "1" else f"{name}~1"
    keyed = {"key": "token:2"}

    node.create(name, metadata={"owner": "shop"})
    node.api(**worker(name, "create"))
    assert node.refusal(f"STREAM.CREATE.{name}", **own(name))["err_code"] == 10058
    assert node.refusal(**worker(name, "create", max_deliver=3))["err_code"] == 10148
    updated = node.api(f"STREAM.UPDATE.{name}", **own(name, max_msgs=5))["config"]
    node.update(last, metadata={})
    assert node.api(**worker(name, max_deliver=3))["config"]["max_deliver"] == 3

    assert updated["max_msgs"] == 5 and "owner" not in updated["metadata"]
    assert options(node, last) == keyed | {"compression": "zstd", "partitions": partitions}
    assert options(node, last, "C") == keyed | {"dead_letter": f"dead{name}.c"}

    node.update(name, metadata=keys(compression=""))
    node.levee("option", "unset", name, "--consumer", "C", "dead_letter")
    assert (options(node, last), options(node, last, "C")) == (keyed | {"partitions": partitions}, keyed)


def test_an_application_starts_although_a_kept_option_lacks_what_it_needs(servers, backup, tmp_path):
    (tmp_path / "tier").mkdir()
    (tiered,) = servers.start(levee=f"tiering {{ url: 'file://{tmp_path}/tier' }}")
    tiered.create("DEAD")
    tiered.create("S", metadata=keys(partitions="2", local_retention="1h"))
    tiered.api(**worker("S", metadata=keys(dead_letter="DEAD.c")))
    backup(tiered, "create")
    (plain,) = servers.start()
    backup(plain, "restore", "--yes")
    plain.api("STREAM.DELETE.DEAD")

    plain.api("STREAM.UPDATE.S", **own("S"))
    plain.api(**worker("S"))

    assert (options(plain, "S")["local_retention"], options(plain, "S", "C")["dead_letter"]) == (
        "1h",
        "DEAD.c",
    )
    assert plain.refusal(**worker("S", metadata=keys(dead_letter="DEAD.d")))["err_code"] == 60001


def test_a_bucket_is_created_again_by_its_client(node, name):
    def create():
        node.with_nats(lambda client: client.jetstream(timeout=TIMEOUT).create_key_value(bucket=name))

    create()
    node.levee("option", "set", f"KV_{name}", "compression=s2")
    create()

    assert options(node, f"KV_{name}") == {"compression": "s2"}


@pytest.mark.parametrize("consumer", [None, "C"])
def test_updates_in_flight_do_not_undo_a_change(node, name, consumer):
    node.create(name, num_replicas=3)
    node.create(f"dead{name}")
    node.api(**worker(name))
    option = "dead_letter" if consumer else "leader_tags"

    async def send(client, metadata):
        body = worker(name, metadata=metadata) if consumer else own(name, num_replicas=3, metadata=metadata)
        endpoint = body.pop("endpoint", f"STREAM.UPDATE.{name}")
        reply = await client.request(f"$JS.API.{endpoint}", json.dumps(body).encode(), TIMEOUT)
        assert b'"error"' not in reply.data, reply.data

    for number in range(8):
        wanted = {option: f"dead{name}.{number}"}
        burst = [{}, keys(**wanted), {}, {}, {}]
        node.with_nats(lambda client, burst=burst: asyncio.gather(*(send(client, one) for one in burst)))

        assert options(node, name, consumer) == wanted


def test_concurrent_commands_each_change_their_option(node, name):
    node.create(name, metadata=keys(compression="s2", leader_tags="a", key="token:1"))
    wanted = {"compression": "zstd", "leader_tags": "b", "key": "token:2"}

    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda pair: node.levee("option", "set", name, "=".join(pair)), wanted.items()))

    assert options(node, name) == wanted


def test_mistakes_are_explained_and_change_nothing(node, name, capsys):
    node.create(name, metadata=keys(diverged_from="S", owner="me"))
    node.api(**worker(name))

    for words, status, reason in [
        ("set sync-site=west", 2, "did you mean sync_site?"),
        ("unset compresion", 2, "did you mean compression?"),
        ("set sync_site=west", 1, "not among the remotes"),
        ("set sync_site=", 2, "has no value"),
        ("set C dead_letter=d", 2, "expected NAME=VALUE"),
        ("set dead_letter=d", 2, "name one with --consumer"),
        ("set --consumer C compression=s2", 2, "leave out --consumer"),
        ("set --consumer D dead_letter=d", 1, "there is no consumer D"),
        ("set --consumer C key=token:1", 1, "can not be updated"),
        ("set kafka.cleanup.policy=compcat", 2, "takes delete or compact"),
        ("set kafka.retention.ms=1", 2, "Kafka's tools"),
        ("set compression=s2 compression=zstd", 2, "twice"),
        ("unset diverged_from", 2, "the server maintains it"),
    ]:
        verb, *rest = words.split()
        node.levee("option", verb, name, *rest, expect=status)
        assert reason in capsys.readouterr().out, words
    wrong = keys(keep_options="yes")
    assert node.refusal(f"STREAM.UPDATE.{name}", **own(name, metadata=wrong))["err_code"] == 10052
    assert node.refusal(**worker(name, metadata=wrong))["err_code"] == 60001

    node.levee("option", "unset", name, "owner")
    assert (options(node, name), options(node, name, "C")) == ({"diverged_from": "S"}, {})


def test_a_topic_keeps_its_configs_and_kafka_keeps_its_options(node, kafka, name):
    kafka.create(name, 2, cleanup_policy="compact", segment_ms=1234)

    node.update(name, metadata=keys(compression="zstd"))
    kafka.alter(name, segment_ms=None)

    expected = {"compression": "zstd", "kafka.cleanup.policy": "compact", "key": "token:3", "partitions": "2"}
    assert options(node, name) == expected
    kafka.alter(name, cleanup_policy=" ")  # The server trims this to an empty list.
    until(lambda: kafka.config(name)["cleanup.policy"] == "")
    assert node.info(name)["config"]["max_age"] == 0


def test_apply_removes_the_kept_options_that_its_metadata_lacks(node, name, tmp_path):
    node.create(name, metadata=keys(compression="s2"))
    node.api(**worker(name, metadata=keys(nak_delay_frees_slot="true")))

    def apply(**settings):
        file = tmp_path / "streams.yaml"
        file.write_text(json.dumps({"streams": {name: settings | {"consumers": {"C": settings}}}}))
        node.levee("apply", "-f", file)
        return options(node, name), options(node, name, "C")

    assert apply(description="new") == ({"compression": "s2"}, {"nak_delay_frees_slot": "true"})
    assert apply(metadata={}) == ({}, {})


def test_an_update_removes_omitted_options_only_where_someone_asked_for_that(node, name):
    node.create(name, metadata=keys(compression="s2"))
    node.api(**worker(name, metadata=keys(max_deliver="3")))

    def start_application():
        node.api(f"STREAM.UPDATE.{name}", **own(name))
        node.api(**worker(name))
        return options(node, name), options(node, name, "C")

    assert start_application() == ({"compression": "s2"}, {"max_deliver": "3"})
    for flags in [], ["--consumer", "C"]:
        node.levee("option", "set", name, *flags, "keep_options=false")
    assert options(node, name) == {"compression": "s2", "keep_options": "false"}
    assert start_application() == ({"keep_options": "false"},) * 2


@pytest.mark.slow
def test_options_are_kept_after_a_switchover_and_a_restore(servers, backup, capsys):
    east, west = servers.start_sites()
    east.create("DEAD")
    east.create("S")
    east.api(**worker("S"))
    site(west, "protect", *FROM_EAST)
    east.levee("option", "set", "S", "sync_site=west", "compression=s2")
    east.levee("option", "set", "S", "--consumer", "C", "dead_letter=DEAD.c")
    until(lambda: "compression" in options(west, "S"))
    west.levee("option", "set", "S", "compression=zstd", expect=1)
    assert "change them in site east" in capsys.readouterr().out
    west.levee("option", "set", "S", "leader_tags=a")
    west.update("S", metadata={})

    def start_application():
        west.create("S")
        west.api("STREAM.UPDATE.S", **own("S"))
        west.api(**worker("S"))
        assert options(west, "S", "C") == {"dead_letter": "DEAD.c"}
        return options(west, "S")

    site(west, "switchover", *FROM_EAST)
    kept = {"compression": "s2", "leader_tags": "a"}
    assert start_application() == kept | {"sync_site": "east"}

    west.levee("option", "unset", "S", "sync_site")
    backup(west, "create")
    (west,) = servers.start()
    backup(west, "restore", "--yes")
    assert start_application() == kept


def test_no_update_ends_the_role_of_a_standby(servers):
    east, west = servers.start_sites()
    east.create("S")
    east.create("P", metadata=keys(partitions="2"))
    site(west, "protect", *FROM_EAST)
    mirror = west.info("S")["config"]
    mirror["metadata"]["levee.standby"] = "false"

    for config in own("S"), own("P"), mirror:
        assert "standby" in west.refusal(f"STREAM.UPDATE.{config['name']}", **config)["description"]

    assert options(west, "S") == {"standby": "true"}
    assert east.publish("S.a")["seq"] == 1


def test_a_rejoin_with_a_selection_brings_zero_loss_mode_back(servers):
    east, west = servers.start_sites()
    east.create("S")
    site(west, "protect", *FROM_EAST)
    east.levee("option", "set", "S", "sync_site=west")
    east.publish("S.a")
    site(west, "promote", *FROM_EAST)
    assert options(west, "S") == {"suspended_sync_site": "east"}

    site(east, "rejoin", "--stream", "S", "--yes")

    assert options(west, "S") == {"sync_site": "east"}


def test_a_rejoin_brings_zero_loss_mode_back_after_a_restore(servers, backup):
    east, west = servers.start_sites()
    east.create("S")
    site(west, "protect", *FROM_EAST)
    east.levee("option", "set", "S", "sync_site=west")
    east.publish("S.a")
    backup(east, "create")
    east.publish("S.a")
    backup(east, "restore", "--overwrite", "--yes")
    east.api("STREAM.UPDATE.S", **own("S"))
    assert "sync_site" not in options(east, "S")

    site(west, "rejoin", *FROM_EAST)

    assert options(east, "S") == {"sync_site": "west"}
