"""No sequence of a lost message is used again after a restore, a promotion or a recovery."""

import pytest
from support.brokers import until
from support.sites import site


def publish(node, stream="S"):
    return node.publish(f"{stream}.a")["seq"]


def test_a_restore_and_then_a_promotion_pass_the_lost_sequences_and_stay_exact_in_javascript(servers, backup):
    (lost,) = servers.start()
    lost.create("S")
    seqs = [publish(lost)]
    backup(lost, "create")
    seqs.append(publish(lost))
    east, west = servers.start_sites()

    backup(east, "restore")
    seqs.append(publish(east))
    site(west, "protect", "--from", "east", "--all", "--keep-clients", "--yes")
    west.kill()
    seqs.append(publish(east))
    east.kill()
    west.restart()
    site(west, "promote", "--from", "east", "--stream", "S", "--yes")
    seqs.append(publish(west))

    assert seqs == sorted(set(seqs)) and seqs[-1] < 2**53
    state = west.info("S")["state"]
    assert (state["messages"], state.get("num_deleted", 0)) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--no-gap"]], ids=["default", "no gap"])
def test_a_recovery_leaves_a_gap_in_the_streams_that_lost_their_quorum(servers, flags):
    nodes = servers.start(3)
    nodes[0].create("INTACT", num_replicas=1)
    survivor = nodes[0].leader("INTACT", nodes)
    survivor.create("S", num_replicas=3)
    survivor.api("STREAM.CREATE.M", name="M", num_replicas=3, mirror={"name": "S"})
    assert [publish(survivor), publish(survivor, "INTACT")] == [1, 1]

    def is_current(stream):
        followers = survivor.info(stream)["cluster"]["replicas"]
        return all(one["current"] and not one.get("lag") for one in followers)

    until(lambda: survivor.count("M") == 1 and is_current("S") and is_current("M"))
    for node in nodes:
        if node is not survivor:
            node.kill()
    until(lambda: "2 to recover" in survivor.levee("recover", "--dry-run", expect=None))

    assert ("continue after a gap" in survivor.levee("recover", "--yes", *flags)) == (not flags)

    seq = publish(survivor)
    assert seq == 2 if flags else 10**12 < seq < 2**53
    assert publish(survivor, "INTACT") == 2
    until(lambda: survivor.info("M")["state"]["last_seq"] == seq)
    assert survivor.count("M") == 2
