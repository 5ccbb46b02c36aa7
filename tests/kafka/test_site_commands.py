"""`levee site` without flags, and what the commands claim. The clients' protocols are in test_moved_clients.py."""

import asyncio
import json
import os
import shutil

import nats
import pytest
from support import sites
from support.brokers import until
from support.harness import LEVEE, free_port
from support.kafka_nodes import Node, run
from support.sites import site
from test_moved_clients import FROM_EAST, MOVE, is_writable, login, moved_to, operate

SYSTEM = ("--user", "sys", "--password", "pw")
LINKED = ("shop", "empty", "plain")
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled, users: [{user: shop, password: pw}, {
        user: limited, password: pw, permissions: {publish: {deny: ["orders.secret"]}}
      }] }
      EMPTY { jetstream: enabled, users: [{user: empty, password: pw}] }
      PLAIN { users: [{user: plain, password: pw}] }
      PRIVATE { users: [{user: private, password: pw}] }
      SYS { users: [{user: sys, password: pw}] }
    }
    system_account: SYS
"""
ZERO_LOSS = {"levee.sync_site": "west"}


@pytest.fixture
def two_sites(servers):
    east, west = servers.start_sites()
    east.create("orders")
    site(west, "protect", "--yes")
    return east, west


@pytest.fixture
def with_accounts(servers):
    """Only SHOP has a stream. PLAIN has no JetStream, and the link does not list PRIVATE."""
    blocks = sites.links(servers.directory, {"east": ["e1"], "west": ["w1", "w2", "w3"]})
    east, *west = nodes = [Node(servers.directory, name) for name in blocks]
    for node in nodes:
        block = blocks[node.name].replace("urls:", "accounts: [SHOP, EMPTY, PLAIN], urls:")
        peers, name = ([east], "east") if node is east else (west, "west")
        node.configure(peers, top=ACCOUNTS, levee=block, jetstream=f"domain: {name}")
        node.start()
        servers.all.append(node)
    for node in nodes:
        node.ready()
        until(lambda node=node: is_linked(node, *SYSTEM))
    east.api("STREAM.CREATE.orders", "shop", name="orders", subjects=["orders.>"])
    return east, west


def is_linked(node, *user):
    return '"connected": true' in site(node, "status", "--json", *user, expect=None)


def admitted(node):
    return [
        user for user in (*LINKED, "private", "sys") if login(node, user=user, **{"pass": "pw"}) == "PONG"
    ]


def metadata(node, stream):
    return operate(node, f"STREAM.INFO.{stream}").get("config", {}).get("metadata", {})


def come_back(node, *user):
    node.restart()
    until(lambda: is_linked(node, *user))


def lose_with(east, west, *messages):
    """East stores messages that west never gets, and is lost."""
    west.kill()
    for subject, payload, headers in messages:
        east.publish(subject, payload, headers)
    east.kill()
    west.restart()


def test_each_command_shows_its_plan_and_asks(servers):
    east, west = servers.start_sites()
    east.create("orders")

    def check(node, command, plan):
        refusal = site(node, command, expect=1)
        assert plan in refusal and "orders" in refusal and "pass --yes" in refusal
        assert "planned" in site(node, command, "--dry-run")
        assert "done" in site(node, command, "--yes")

    check(west, "protect", "only east will admit")
    assert (login(east), login(west)) == ("PONG", moved_to("east"))
    check(west, "switchover", "only west will admit")
    assert west.publish("orders.new")["seq"] == 1
    west.kill()
    check(east, "promote", "only east will admit")
    assert east.publish("orders.new")["seq"] > 10**12
    come_back(west)
    check(west, "rejoin", "standby of east")
    assert login(west) == moved_to("east")


def test_protection_keeps_an_update_from_promoting_and_refuses_the_wrong_site(servers):
    east, west = servers.start_sites()
    east.create("orders")
    assert "east has streams of its own (orders)" in site(east, "protect", "--yes", expect=1)

    site(west, "protect", "--yes")

    update = operate(west, "STREAM.UPDATE.orders", name="orders", subjects=["orders.>"])
    assert "no update ends this role" in update["error"]["description"]
    assert "the clients belong to east" in site(east, "protect", "--yes", expect=1)
    for command in ("switchover", "promote"):
        assert "in the site that is to take over" in site(east, command, "--yes", expect=1)
    assert login(east) == "PONG"


def test_the_clients_of_accounts_without_streams_or_jetstream_move_too(with_accounts):
    east, west = with_accounts
    everyone, unmoved = [*LINKED, "private", "sys"], ["private", "sys"]

    def belong_to(serving, others):
        until(lambda: all(admitted(node) == everyone for node in serving))
        until(lambda: all(admitted(node) == unmoved for node in others))

    assert "clients of EMPTY, PLAIN, SHOP" in site(west[0], "protect", "--yes", *SYSTEM)
    belong_to([east], west)
    site(west[1], "switchover", "--yes", *SYSTEM)
    belong_to(west, [east])
    assert [is_writable(node, "account=PLAIN") for node in (east, west[0])] == [False, True]
    site(east, "switchover", "--yes", *SYSTEM)
    belong_to([east], west)

    east.kill()
    site(west[2], "promote", "--from", "east", "--all-accounts", MOVE, "--yes", *SYSTEM)

    belong_to(west, [])


def test_a_system_user_restores_zero_loss_mode_and_no_user_publishes_beyond_its_permissions(with_accounts):
    east, west = with_accounts
    east.api("STREAM.UPDATE.orders", "shop", name="orders", subjects=["orders.>"], metadata=ZERO_LOSS)
    site(west[0], "protect", "--yes", *SYSTEM)
    east.kill()
    site(west[0], "promote", "--yes", *SYSTEM)
    come_back(east, *SYSTEM)

    assert "Zero-loss mode is on again for orders" in site(east, "rejoin", "--yes", *SYSTEM)

    assert west[0].api("STREAM.INFO.orders", "shop")["config"]["metadata"]["levee.sync_site"] == "east"

    async def publish(client, subject):
        try:
            return json.loads(
                (await client.request(f"$JS.west.API.LEVEE.SITE.PUBLISH.{subject}", b"", 2)).data
            )
        except nats.errors.Error:
            return None

    site(east, "clients", "--anywhere", "--yes", *SYSTEM)
    for subject in ("orders.secret", "nowhere", "$JS.API.STREAM.PURGE.orders"):
        assert east.with_nats(lambda client, subject=subject: publish(client, subject), "limited") is None
    until(lambda: east.with_nats(lambda client: publish(client, "orders.new"), "limited"))
    with pytest.raises(AssertionError, match="no message found"):
        west[0].api("STREAM.MSG.GET.orders", "shop", last_by_subj="orders.secret")


def test_a_rejoin_republishes_what_diverged_and_names_what_it_keeps(two_sites):
    east, west = two_sites
    east.create("split", metadata={"levee.partitions": "2", "levee.key": "token:2"})
    east.create("totals", allow_msg_counter=True)
    site(west, "protect", "--yes")
    retried = ("orders.new", b"retried", {"Nats-Msg-Id": "1"})
    lost = [(subject, b"lost", None) for subject in ("orders.new", "split.a", "split.b", "split.c")]
    lose_with(east, west, retried, *lost, ("totals.a", b"", {"Nats-Incr": "+1"}))
    site(west, "promote", "--yes")
    west.publish(*retried)
    come_back(east)

    output = site(east, "rejoin", "--yes")

    assert "orders: 1 published, 1 already there, 0 kept" in output
    assert "east keeps diverged messages in totals_DIVERGED_1." in output
    assert [west.count(name) for name in ("orders", "split", "totals")] == [2, 3, 0]
    assert "Warning" not in site(east, "switchover", "--yes")
    assert [name for name in east.names() if "DIVERGED" in name] == ["totals_DIVERGED_1"]


def test_a_rejoin_reads_no_message_from_before_the_promotion_over_the_link(two_sites):
    east, west = two_sites
    size = 500_000
    for _ in range(4):
        east.publish("orders.old", os.urandom(size))
    until(lambda: operate(west, "STREAM.INFO.orders")["state"]["messages"] == 4)
    retried = ("orders.new", b"retried", {"Nats-Msg-Id": "1"})
    lose_with(east, west, retried, ("orders.new", b"lost", None))
    site(west, "promote", "--yes")
    west.publish(*retried)
    come_back(east)

    assert "orders: 1 published, 1 already there, 0 kept" in site(east, "rejoin", "--yes")

    assert 0 < json.loads(east.levee("site", "status", "--json"))["links"][0]["received_bytes"] < size


@pytest.mark.parametrize("loses_disks", [False, True])
def test_zero_loss_mode_returns_with_a_rejoin_that_does_not_wait(two_sites, loses_disks):
    east, west = two_sites
    east.create("paid", metadata=ZERO_LOSS)
    east.create("split", metadata={"levee.partitions": "2", **ZERO_LOSS})
    site(west, "protect", "--yes")
    east.kill()
    site(west, "promote", "--yes")
    if loses_disks:
        shutil.rmtree(east.store)
    come_back(east)

    assert "Zero-loss mode is on again for paid, split" in site(east, "rejoin", "--yes", "--no-wait")

    modes = [metadata(west, name).get("levee.sync_site") for name in ("orders", "paid", "split")]
    assert modes == [None, "east", "east"]
    until(lambda: "_levee.origin.left_zero_loss" not in metadata(east, "paid"))
    west.levee("option", "unset", "paid", "sync_site")
    assert "Zero-loss" not in site(east, "rejoin", "--yes")


def test_the_commands_with_all_move_the_clients(servers):
    east, west = servers.start_sites()
    east.create("orders")

    def belong_to(home, name, other):
        until(lambda: (login(home), login(other)) == ("PONG", moved_to(name)))

    site(west, "protect", "--from", "east", "--all", "--yes")
    belong_to(east, "east", west)
    site(west, "switchover", "--from", "east", "--all", "--yes")
    belong_to(west, "west", east)
    west.publish("orders.new")
    until(lambda: operate(east, "STREAM.INFO.orders")["state"]["messages"] == 1)

    west.kill()
    site(east, "promote", "--from", "west", "--all", "--yes")
    east.publish("orders.new")
    come_back(west)

    belong_to(east, "east", west)
    assert east.count("orders") == 2


def test_the_suggested_fail_back_and_a_released_one_bring_the_clients_along(two_sites):
    east, west = two_sites
    east.kill()
    site(west, "promote", *FROM_EAST, MOVE)
    come_back(east)

    suggested = site(east, "rejoin", "--from", "west", "--all", "--yes").rpartition("levee site ")[2].split()
    site(east, *suggested, "--yes")

    assert (suggested, login(east), login(west)) == (["switchover"], "PONG", moved_to("east"))
    east.create("audit")
    site(west, "protect", "--yes")
    assert "will not reach these streams" in site(west, "switchover", "--stream", "orders", expect=1)
    east.with_nats(lambda _: asyncio.to_thread(site, west, "switchover", *FROM_EAST))
    assert (login(east), login(west)) == (moved_to("west"), "PONG"), "a client was connected to east"


def test_a_promotion_with_a_selection_admits_the_clients_and_can_leave_no_gap(two_sites):
    east, west = two_sites
    east.kill()

    assert "west admits clients again, and so does east" in site(west, "promote", *FROM_EAST, "--no-gap")

    assert west.publish("orders.new")["seq"] == 1


def test_a_promotion_with_a_selection_leaves_a_gap_if_it_moves_the_clients(two_sites):
    east, west = two_sites

    east.with_nats(lambda _: asyncio.to_thread(site, west, "promote", *FROM_EAST))

    assert west.publish("orders.new")["seq"] > 10**12


@pytest.mark.parametrize("command", ["switchover", "promote"])
def test_a_deleted_stream_is_skipped_and_later_ones_stay_protected(two_sites, command):
    east, west = two_sites
    east.create("scratch")
    site(west, "protect", "--yes")
    east.api("STREAM.DELETE.scratch")
    until(lambda: metadata(west, "scratch").get("levee.origin_loss") == "deleted")

    rows = json.loads(west.levee("site", command, "--yes", "--json"))["streams"]
    if command == "promote":
        site(east, "rejoin", "--yes")

    assert [(row["stream"], row["result"]) for row in rows] == [("orders", "done"), ("scratch", "skipped")]
    west.create("invoices")
    until(lambda: metadata(east, "invoices").get("levee.standby") == "true")


@pytest.mark.parametrize("is_declared_again", [False, True])
def test_an_origin_that_returns_empty_has_not_deleted_its_streams(two_sites, is_declared_again):
    east, west = two_sites
    east.publish("orders.new", b"only copy")
    site(west, "protect", "--yes")
    east.kill()
    shutil.rmtree(east.store)
    come_back(east)
    if is_declared_again:
        east.create("orders")
    error = "created again" if is_declared_again else "stream not found"
    until(lambda: error in site(west, "status"))

    assert "can take over from east, which has lost streams: 1 of 1" in site(west, "drill", expect=3)
    for command in ("protect", "switchover"):
        assert "without a record of deleting it" in site(west, command, "--yes", expect=3)
    east.kill()
    site(west, "promote", "--yes")

    assert west.message("orders", 1)[2] == b"only copy"
    west.publish("orders.new")
    come_back(east)
    until(lambda: "done" in site(east, "rejoin", "--yes", expect=None))
    assert operate(east, "STREAM.INFO.orders")["state"]["messages"] == 2


def test_a_rejoin_sets_aside_what_was_declared_in_a_site_that_returned_empty(two_sites):
    east, west = two_sites
    split = {"metadata": {"levee.partitions": "2", "levee.key": "token:2"}}
    east.create("split", **split)
    east.publish("orders.new", b"old")
    site(west, "protect", "--yes")
    east.kill()
    shutil.rmtree(east.store)
    come_back(east)
    east.create("orders")
    east.create("split", **split)
    for subject in ("orders.first", "orders.second", "split.a"):
        east.publish(subject, b"new")
    site(west, "promote", "--yes")
    site(east, "clients", "--anywhere", "--yes")
    assert "different stream of that name; save" in site(east, "rejoin", "--yes", expect=3)
    site(east, "clients", "--from", "east", "--to", "west", "--yes")
    assert "is set aside with 2 messages" in site(east, "rejoin", "--dry-run")
    assert operate(east, "LEVEE.SITE.INFO.orders")["role"] == "origin"

    assert "east keeps diverged messages in orders_DIVERGED_1." in site(east, "rejoin", "--yes")

    site(west, "republish", "--force", "--yes")
    site(east, "switchover", "--yes")
    assert [east.count(name) for name in ("orders", "split")] == [3, 1]


def test_the_status_has_the_drills_verdict_which_stops_nobody_when_the_origin_is_lost(two_sites):
    east, west = two_sites
    assert site(west, "status").endswith("is ready to take over from east: 1 of 1 stream can be promoted.\n")

    east.kill()

    # The server has not noticed yet, and the command must not wait for its timeout.
    status, drill = site(west, "status", "--timeout", "1h"), site(west, "drill", expect=3)
    assert "east  DOWN" in status and " 0 at the last contact " in status, status
    assert "any since the last contact" in drill, drill
    for output in (status, drill):
        assert "can take over from east, which does not respond: 1 of 1" in output
    assert json.loads(west.levee("site", "status", "--json"))["drills"][0]["is_ready"] is False


def test_the_origins_status_notices_a_standby_that_has_just_died(two_sites):
    east, west = two_sites

    west.kill()

    assert "west  DOWN" in site(east, "status")


def test_a_drill_passes_only_in_the_site_that_stands_by(two_sites):
    def check(active: Node, standby: Node, name: str) -> None:
        until(lambda: "is ready" in site(standby, "drill", expect=None))
        for flags in ([], ["--from", name]):
            output = site(active, "drill", *flags, expect=3)
            assert f"only the servers of {name}" in output and "no standby to promote" in output, output
        assert json.loads(active.levee("site", "drill", "--json", expect=3))["is_ready"] is False

    east, west = two_sites
    check(east, west, "west")
    site(west, "switchover", "--yes")
    check(west, east, "east")

    # The former origin is fenced, and is no standby yet.
    site(east, "promote", "--yes")
    until(lambda: "FENCED" in site(west, "status", expect=None))
    for node in (east, west):
        assert "NOT READY" in site(node, "drill", expect=3)


def test_without_streams_only_a_site_that_protects_is_ready(servers):
    east, west = servers.start_sites()
    assert "no standby to promote" in site(west, "drill", expect=3)

    site(west, "protect", "--yes")

    assert "is ready" in site(west, "drill")
    assert "no standby to promote" in site(east, "drill", expect=3)


def test_a_site_that_excludes_every_stream_is_not_ready(servers):
    east, west = servers.start_sites()
    east.create("orders")

    site(west, "protect", "--yes", "--exclude", "orders")

    assert "no standby to promote" in site(west, "drill", expect=3)


def test_with_several_links_the_status_counts_an_account_without_standbys(servers):
    blocks = sites.links(servers.directory, {"east": ["e1"], "west": ["w1"]})
    north = f"{{ site: north, urls: ['quic://127.0.0.1:{free_port()}'] }}"
    blocks["w1"] = blocks["w1"].replace("}]", f"}}, {north}]")
    east, west = nodes = [Node(servers.directory, name) for name in blocks]
    for node, name in zip(nodes, ("east", "west"), strict=True):
        block = blocks[node.name].replace("urls:", "accounts: [SHOP, EMPTY], urls:")
        node.configure([node], top=ACCOUNTS, levee=block, jetstream=f"domain: {name}")
        node.start()
        servers.all.append(node)
        node.ready()
    until(lambda: is_linked(west, *SYSTEM))
    for user in ("shop", "empty"):
        east.api("STREAM.CREATE.orders", user, name="orders", subjects=["orders.>"])

    site(west, "protect", *FROM_EAST, "--user", "shop", "--password", "pw")

    assert "NOT READY to take over from east: 1 of 2" in site(west, "status", *SYSTEM)


def test_the_servers_of_both_sites_are_refused_until_one_is_lost(two_sites, capsys):
    east, west = two_sites
    both = ("-s", f"nats://127.0.0.1:{east.port},nats://127.0.0.1:{west.port}", "--no-context")
    for command in ("drill", "protect", "switchover", "promote", "rejoin"):
        yes = [] if command == "drill" else ["--yes"]
        run(LEVEE, "site", command, *yes, *both, expect=2)
        assert "several sites (east, west)" in capsys.readouterr().out

    east.kill()
    run(LEVEE, "site", "promote", "--yes", *both)

    assert operate(west, "LEVEE.SITE.INFO.orders")["role"] == "origin"


def test_the_plan_of_protect_takes_partitions_for_one_stream_and_finds_real_overlaps(servers):
    east, west = servers.start_sites()
    for name in ("clicks", "views"):
        east.create(name, metadata={"levee.partitions": "3"})
    assert "FAIL" not in site(west, "protect", "--dry-run", "--keep-clients")

    west.create("local", subjects=["views.a"])

    plan = json.loads(west.levee("site", "protect", "--dry-run", "--keep-clients", "--json", expect=3))
    clicks, views = plan["streams"]
    assert (clicks["result"], views["result"]) == ("planned", "failed")
    assert "overlap with those of the stream local here" in views["detail"]
    assert "FAIL" not in site(west, "protect", "--stream", "clicks", "--no-wait")


def test_invalid_input_exits_with_2(two_sites):
    _, west = two_sites

    assert "not the name of a whole stream" in site(west, "protect", "--exclude", "a.>", expect=2)
    for command in ("status", "drill", "clients", "promote"):
        assert "cannot be used with" in site(west, command, "--all-accounts", "--account", "A", expect=2)


def test_both_statuses_name_the_way_out_of_an_interrupted_switchover(two_sites):
    east, west = two_sites
    operate(
        west, "LEVEE.SITE.PROMOTE.$CLIENTS", clients="moving", to="west", confirm=True, **{"from": "east"}
    )
    for node in (east, west):
        assert "No site admits the clients" in (status := site(node, "status"))
        assert "`levee site switchover` in west finishes it" in status

    # West calls the switchover off, and east does not learn of that.
    east.kill()
    operate(west, "LEVEE.SITE.PROMOTE.$CLIENTS", clients="moved", to="east", **{"from": "west"})
    until(lambda: "possibly no site admits them" in site(west, "status"))
    west.kill()
    east.restart()
    assert "run `levee site promote` here" in site(east, "status")

    site(east, "promote", "--yes")

    assert east.publish("orders.new")["seq"] == 1


def test_nothing_leads_back_from_a_switchover_that_has_promoted_a_stream(two_sites):
    east, west = two_sites
    east.create("audit")
    site(west, "protect", "--yes")
    assert "error" not in operate(west, "STREAM.CREATE.overlapping", name="overlapping", subjects=["audit.>"])
    for name in ("audit", "orders"):
        identity = operate(west, f"LEVEE.SITE.INFO.{name}")["lineage"]["identity"]
        operate(east, f"LEVEE.SITE.FENCE.{name}", site="west", identity=identity, epoch=1, planned=True)
    assert "cancel the switchover in east" in site(west, "switchover", "--yes", expect=3)
    assert "error" not in operate(west, "LEVEE.SITE.PROMOTE.orders", **{"from": "east"})

    assert "not reachable, run here: levee site promote" in site(west, "switchover", "--yes", expect=3)
    assert "finish with `levee site switchover` there" in site(east, "promote", "--yes", expect=3)
    assert "run `levee site switchover` in west first" in site(east, "rejoin", "--yes", expect=3)

    assert "error" not in operate(west, "STREAM.DELETE.overlapping")
    site(west, "switchover", "--yes")
    assert west.publish("audit.new")["seq"] == 1


def test_writablez_fails_where_the_clients_belong_if_nothing_can_be_stored(two_sites):
    east, west = two_sites
    east.create("paid", metadata=ZERO_LOSS)
    site(west, "protect", "--yes")
    site(west, "clients", "--from", "east", "--to", "west", "--yes")
    assert not is_writable(west), "it has only standbys"
    site(west, "clients", "--from", "west", "--to", "east", "--yes")
    assert is_writable(east, "stream=paid")

    west.kill()

    until(lambda: not is_writable(east, "stream=paid"))
    assert is_writable(east) and is_writable(east, "stream=orders")


def test_writablez_fails_without_a_quorum(servers):
    first, *others = servers.start(3)
    first.create("orders", num_replicas=3)
    until(lambda: is_writable(first))

    for node in others:
        node.kill()

    until(lambda: not is_writable(first))
