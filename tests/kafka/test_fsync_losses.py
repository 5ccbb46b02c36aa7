"""Power cuts under `fsync=background` that need five servers or no real disk. tests/recovery/early_acks.rs has the others."""

import shutil
import signal

import pytest
from support.brokers import leader, until
from support.harness import freeze

BACKGROUND = {"levee.fsync": "background"}


def boot_token(node):
    """The first append that is not synced creates this file."""
    return node.store / "jetstream/boot"


def test_a_rollup_waits_for_its_sync(servers):
    (node,) = servers.start()
    node.create("s", metadata=BACKGROUND, allow_rollup_hdrs=True)

    node.publish("s.a", headers={"Nats-Rollup": "sub"})
    assert not boot_token(node).exists()

    node.publish("s.a")
    assert boot_token(node).exists()


@pytest.mark.slow
def test_a_loss_is_reported_although_the_first_leader_ends_before_it_records_that(servers):
    nodes = servers.start(5)
    nodes[0].create("s", metadata=BACKGROUND, num_replicas=3)
    cluster = nodes[0].info("s")["cluster"]
    names = [cluster["leader"], *(replica["name"] for replica in cluster["replicas"])]
    replicas = [node for node in nodes if node.name in names]
    # An orderly stop writes a checkpoint, from which a server knows the stream without the meta group.
    for node in replicas:
        node.kill(signal.SIGTERM)
        node.start()
        node.ready()
    survivor = leader(replicas, "s")
    victims = [node for node in replicas if node is not survivor]

    def image(node):
        return node.store.with_suffix(".image")

    async def publish_around_the_images(client):
        jetstream = client.jetstream()
        while not all(boot_token(node).exists() for node in victims):
            await jetstream.publish("s.a")
        for node in victims:
            freeze(node)
        for node in victims:
            shutil.copytree(node.store, image(node))
            node.process.send_signal(signal.SIGCONT)
        return [await jetstream.publish("s.a") for _ in range(5)][-1].seq

    last_acked = survivor.with_nats(publish_around_the_images)
    for node in nodes:
        node.kill()
    for node in victims:
        shutil.rmtree(node.store)
        image(node).rename(node.store)
        boot_token(node).unlink()
        node.start()
    # They elect a leader, which cannot serve or record the loss while the meta group has no quorum.
    until(lambda: any("although a quorum is connected" in node.log.read_text() for node in victims))
    for node in victims:
        node.kill()
    running = [node for node in nodes if node is not victims[0]]
    for node in running:
        node.start()

    until(lambda: any("may have lost acknowledged messages" in node.log.read_text() for node in running))
    assert until(lambda: survivor.request("s.a").get("seq")) > last_acked
