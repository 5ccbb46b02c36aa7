"""`levee apply` and `levee export`."""

import json

FILE = """
streams:
  JOBS:
    subjects: [jobs.>]
    max_age: 1h
    consumers:
      worker: {ack_wait: 5s, max_deliver: 3}
buckets:
  settings: {history: 5, ttl: 1d}
buses:
  shop:
    schema_mode: off
    types:
      order/created: {owner: shop, schema: {type: object}}
    triggers:
      billing: {sink: SINK, auth: {bearer: hush}}
    schedules:
      nightly: {schedule: 0 3 * * *, time_zone: Europe/Berlin, type: tick, source: /cron}
hooks:
  github: {bus: shop, dialect: github, secrets: [hush]}
"""

KNATIVE = """
apiVersion: eventing.knative.dev/v1
kind: Trigger
metadata: {name: display}
spec:
  broker: default
  filter: {attributes: {type: dev.knative.sources.ping}}
  subscriber: {uri: SINK}
---
apiVersion: eventing.knative.dev/v1
kind: Broker
metadata: {name: default}
spec: {delivery: {retry: 5, backoffDelay: PT1S}}
---
apiVersion: sources.knative.dev/v1
kind: PingSource
metadata: {name: beat}
spec:
  schedule: "* * * * * *"
  contentType: application/json
  data: '{"hello": "world"}'
  sink: {ref: {apiVersion: eventing.knative.dev/v1, kind: Broker, name: default}}
"""


async def test_what_is_applied_is_exported_and_applies_again_without_a_change(start, sink, tmp_path):
    node, file, exported = await start(), tmp_path / "events.yaml", tmp_path / "exported.yaml"
    file.write_text(FILE.replace("SINK", sink.url))

    planned = await node.levee("apply", "-f", file, "--dry-run")
    assert planned.count("would be created") == 8 and "hush" not in planned
    assert json.loads(await node.levee("export", "--json")) == {}
    assert (await node.levee("apply", "-f", file)).count(": created") == 8
    exported.write_text(await node.levee("export"))

    assert "hush" not in exported.read_text()
    assert (await node.levee("apply", "-f", exported)).count(": unchanged\n") == 8
    document = json.loads(await node.levee("export", "--json"))
    assert document["streams"]["JOBS"]["consumers"]["worker"]["ack_wait"] == "5s"
    assert document["buckets"] == {"settings": {"history": 5, "ttl": "24h0m0s"}}
    bucket = await (await node.nats()).jetstream().key_value("settings")
    assert await bucket.put("key", b"value") == 1

    file.write_text(file.read_text().replace("max_age: 1h", "max_age: 2h"))
    planned = await node.levee("apply", "-f", file, "--dry-run")
    assert "stream JOBS: would be updated\n  - max_age: 1h0m0s\n  + max_age: 2h0m0s\n" in planned
    assert "stream JOBS: updated" in await node.levee("apply", "-f", file)


async def test_an_invalid_file_changes_nothing(start, tmp_path):
    node, file = await start(), tmp_path / "events.yaml"
    file.write_text(FILE.replace("SINK", "nowhere"))

    assert "trigger shop/billing: /sink:" in await node.levee("apply", "-f", file, expect=1)
    file.write_text("streams: {A: {}, B: {replicas: three}}")
    assert "stream B: /replicas: invalid type" in await node.levee("apply", "-f", file, expect=1)
    assert json.loads(await node.levee("export", "--json")) == {}


async def test_knative_manifests_make_pings_with_ids_of_their_own(start, sink, tmp_path):
    node, file = await start(), tmp_path / "knative.yaml"
    file.write_text(KNATIVE.replace("SINK", sink.url))

    await node.levee("apply", "-f", file)

    first, second = (await sink.wait(2))[:2]
    assert first.id != second.id and json.loads(first.body) == {"hello": "world"}
    assert first.headers["ce-source"] == "/apis/v1/namespaces/default/pingsources/beat"
    assert (await node.get("/v1/buses/default/triggers/display"))["delivery"]["retry"] == 5
