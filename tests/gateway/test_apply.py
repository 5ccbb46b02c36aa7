"""`levee apply` and `levee export`."""

import json

from nats.js.errors import NotFoundError
from support.harness import event, nats_cli, until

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
metadata: {name: display, annotations: {kafka.eventing.knative.dev/delivery.order: ordered}}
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

    assert "trigger shop/billing: /sink:" in await node.levee("apply", "-f", file, expect=2)
    file.write_text("streams: {A: {}, B: {replicas: three}}")
    assert "stream B: /replicas: invalid type" in await node.levee("apply", "-f", file, expect=2)
    assert json.loads(await node.levee("export", "--json")) == {}


async def test_knative_manifests_make_pings_with_ids_of_their_own(start, sink, tmp_path):
    node, file = await start(), tmp_path / "knative.yaml"
    file.write_text(KNATIVE.replace("SINK", sink.url))

    await node.levee("apply", "-f", file)

    first, second = (await sink.wait(2))[:2]
    assert first.id != second.id and json.loads(first.body) == {"hello": "world"}
    assert first.headers["ce-source"] == "/apis/v1/namespaces/default/pingsources/beat"
    trigger = await node.get("/v1/buses/default/triggers/display")
    assert (trigger["delivery"]["retry"], trigger["order"]) == (5, "key")


async def apply(node, text, *flags, expect=0):
    file = node.config.with_name("f.yaml")
    file.write_text(text)
    return await node.levee("apply", "-f", file, *flags, expect=expect)


async def api(nats, endpoint, body=None):
    reply = await nats.request(f"$JS.API.{endpoint}", json.dumps(body or {}).encode(), timeout=30)
    reply = json.loads(reply.data)
    assert "error" not in reply, reply
    return reply


async def edit(nats, stream, **settings):
    config = (await api(nats, f"STREAM.INFO.{stream}"))["config"]
    await api(nats, f"STREAM.UPDATE.{stream}", {**config, **settings})


async def configs(node):
    """The configurations of all streams, and of the consumers that are not a trigger's."""
    nats, found = await node.nats(), {}
    for stream in (await api(nats, "STREAM.LIST"))["streams"]:
        name = stream["config"]["name"]
        consumers = (await api(nats, f"CONSUMER.LIST.{name}"))["consumers"]
        found[name] = stream["config"], [one["config"] for one in consumers if ":" not in one["name"]]
    return found


async def test_an_error_has_the_line_of_its_cause(start):
    node = await start()

    for setting, error in [
        ("max_age: 604800000", "/max_age: 604800000 is ambiguous without a unit"),
        ("Max_Age: 3600", "/Max_Age: 3600 is ambiguous"),
        ("consumer_limits: {inactive_threshold: 60}", "/consumer_limits/inactive_threshold: 60 is ambiguous"),
        ("max_bytes: 1,000MB", '/max_bytes: "1,000MB" is ambiguous'),
        ("max_byte: 1GB", '/max_byte: unknown setting; did you mean "max_bytes"?'),
        ("colour: red", "/colour: unknown setting\n"),
        ("max_age: 1mo", "/max_age: expected a duration"),
        ("duplicate_window: -1", "/duplicate_window: it can not be unlimited"),
        ("placement: {tag: [a]}", '/placement/tag: unknown setting; did you mean "tags"?'),
        (
            "retention: queue",
            '/retention: unknown value "queue"; expected one of limits, interest, workqueue',
        ),
        ("compression: gzip", '/compression: unknown value "gzip"; expected one of none, s2, true, false'),
        ("max_msgs: many", '/max_msgs: invalid type: string "many", expected an integer'),
    ]:
        text = f"streams:\n  A: {{}}\n  B:\n    subjects: [b]\n    {setting}\n"
        assert f"f.yaml:5: stream B: {error}" in await apply(node, text, expect=2)
    assert await configs(node) == {}


async def test_the_spellings_of_other_tools_are_stored_as_every_release_reads_them(start):
    node = await start()
    await apply(node, "streams: {S: {max_age: 1h, max_bytes: 1GB}}\nbuckets: {b: {ttl: 1h}}")
    text = """
        streams:
          S: {max_age: -1, max_bytes: "-1", max_msgs: -1}
          YEAR:
            max_age: 1y
            options: {consumer.nak_delays: [30s, 1d]}
            consumers: {c: {ack_wait: 0.5d, options: {disconnect_grace: 2 minutes}}}
        buckets: {b: {ttl: -1}}
        buses:
          endless: {max_age: -1}
          orders:
            max_age: 1y
            attempts: {max_age: 7d, max_bytes: 2MB}
            triggers: {t: {sink: "subject:out", delivery: {retryAfterMax: 0.5d, timeout: PT5S}}}
            schedules:
              sundays: {schedule: 0 3 * * 7, type: t, source: /s}
              weekly: {schedule: "@every 1w", type: t, source: /s}
    """

    await apply(node, text)

    assert "updated" not in await apply(node, text)
    found, day = await configs(node), 86400 * 10**9
    ages = {name: found[name][0]["max_age"] for name in ("S", "KV_b", "BUS_endless", "YEAR", "BUS_orders")}
    assert ages == {"S": 0, "KV_b": 0, "BUS_endless": 0, "YEAR": 365 * day, "BUS_orders": 365 * day}
    assert (found["S"][0]["max_bytes"], found["ATTEMPTS_orders"][0]["max_bytes"]) == (-1, 2 << 20)
    stream, (consumer,) = found["YEAR"]
    assert stream["metadata"]["levee.consumer.nak_delays"] == "30s,24h0m0s"
    assert (consumer["ack_wait"], consumer["metadata"]["levee.disconnect_grace"]) == (day // 2, "2m0s")
    bus = json.loads(await node.levee("export", "--json"))["buses"]["orders"]
    assert (bus["max_age"], bus["attempts"]["max_age"]) == ("8760h0m0s", "7d")
    assert bus["triggers"]["t"]["delivery"] == {"retryAfterMax": "12h0m0s", "timeout": "PT5S"}
    assert [one["schedule"] for one in bus["schedules"].values()] == ["0 0 3 * * 0", "@every 168h0m0s"]


async def test_the_gateway_stores_those_spellings_in_the_same_way(start):
    node, bus = await start(), "/v1/buses/orders"

    await node.create(bus, {"max_age": "1y"})
    await node.create(bus + "/triggers/t", {"sink": "subject:out", "delivery": {"retryAfterMax": "0.5d"}})
    mistyped = await node.request("PUT", bus, {"maxage": "1d"}, expect=400)

    assert (await node.get(bus))["max_age"] == "8760h0m0s"
    assert (await node.get(bus + "/triggers/t"))["delivery"] == {"retryAfterMax": "12h0m0s"}
    assert mistyped.body["detail"].endswith('unknown field "maxage"; did you mean "max_age"?')


async def test_the_json_of_the_nats_cli_gives_the_streams_and_consumers_that_it_creates(
    start, new_node, tmp_path
):
    old, new = await start(), new_node("other")
    new.configure([new])
    new.start()
    stream, worker = tmp_path / "stream.json", tmp_path / "worker.json"
    flags = "--subjects s.> --max-age 1y --dupe-window 500ms --defaults --output"
    nats_cli(old, "stream", "add", "S", *flags.split(), stream)
    nats_cli(old, "stream", "add", "--config", stream)
    nats_cli(old, "consumer", "add", "S", "w", "--pull", "--wait", "1500ms", "--defaults", "--output", worker)
    nats_cli(old, "consumer", "add", "S", "--config", worker)
    info = nats_cli(old, "consumer", "info", "S", "w", "--json")

    assert "its stream does not exist" in await apply(new, info, expect=1)
    assert await new.levee("apply", "-f", stream) == "stream S: created\n"
    assert "does not name its stream" in await new.levee("apply", "-f", worker, expect=2)
    assert await apply(new, info) == "consumer S/w: created\n"

    assert await configs(new) == await configs(old)
    await new.levee("option", "set", "S", "compression=zstd")
    assert await apply(new, nats_cli(old, "stream", "info", "S", "--json")) == "stream S: unchanged\n"
    assert "is ambiguous" in await apply(new, '{"name": "S", "max_age": 604800000}', expect=2)
    assert 'needs a "name"' in await apply(new, '{"subjects": ["t"]}', expect=2)


async def test_the_json_of_the_nats_cli_keeps_the_options_that_its_metadata_omits(start):
    node = await start()
    consumers = "consumers: {w: {options: {nak_delays: 1s}}}"
    await apply(node, "streams: {S: {options: {compression: zstd}, " + consumers + "}}")
    stream = '{"name": "S", "metadata": %s}'
    worker = '{"stream_name": "S", "config": {"durable_name": "w", "metadata": {"team": "a"}}}'

    assert await apply(node, stream % "null") == "stream S: unchanged\n"
    assert await apply(node, stream % '{"team": "a"}') == "stream S: updated\n"
    assert await apply(node, stream % '{"team": "a"}') == "stream S: unchanged\n"
    assert await apply(node, worker) == "consumer S/w: updated\n"
    exported = await node.levee("export")
    assert "zstd" in exported and "nak_delays" in exported

    await apply(node, stream % '{"team": "a", "levee.compression": ""}')
    assert "zstd" not in await node.levee("export")


async def test_an_empty_value_or_an_unopenable_bucket_is_refused(start):
    node = await start()
    await apply(node, "streams: {S: {subjects: [s.>], max_age: 1h}}\nbuckets: {b: {history: 5}}")
    before = await configs(node)

    for text, error in [
        ("streams:\n  S:\n    subjects:\n    max_age: 2h", "3: stream S: /subjects: it has no value"),
        ("streams:\n  S:\n    subjects:\n      - s.>\n      -\n", "stream S: /subjects/1: it has no value"),
        ("streams: {S: {consumers: {c: {filter_subject: }}}}", "/filter_subject: it has no value"),
        ("streams:\n  S:\n    <<: &shared\n      max_age:\n", "stream S: /max_age: it has no value"),
        ("streams: {S: {options: {compression: }}}", "`levee option unset` removes an option"),
        ("buses:\n  orders:\n    max_age:\n", "3: bus orders: /max_age: it has no value"),
        ("buckets:\n  b:\n    history:\n", "3: bucket b: /history: it has no value"),
        ("buckets: {b: {history: 0}}", "/history: expected 1 or more"),
        ("buckets: {b: {history: null}}", "/history: expected 1 or more"),
        ("buckets: {new: {history: -1}}", "/history: expected 1 or more"),
    ]:
        assert error in await apply(node, text, expect=2), text
    for text, error in [
        ("streams: {S: {subjects: []}}", 'the stream\'s name would replace ["s.>"]'),
        ("streams: {S: {subjects: null}}", 'the stream\'s name would replace ["s.>"]'),
        ("streams: {KV_b: {max_msgs_per_subject: -1}}", "/max_msgs_per_subject: expected 1 or more"),
    ]:
        assert error in await apply(node, text, expect=1), text
    assert await configs(node) == before

    await apply(node, "streams:\n  S:\n    max_age: null\n    options:\n    consumers:\n      c:\n  T:\n")
    config, consumers = (await configs(node))["S"]
    assert (config["max_age"], config["subjects"], len(consumers)) == (0, ["s.>"], 1)


async def test_a_bucket_gets_markers_and_compression(start):
    node = await start()
    await apply(node, "buckets: {old: {}}")
    settings = "{ttl: 1s, limit_marker_ttl: 1h, compression: true}"
    text = f"buckets: {{old: {settings}, new: {settings}}}"

    await apply(node, text)

    js = (await node.nats()).jetstream()
    for name in ("old", "new"):
        await (await js.key_value(name)).put("key", b"value")

    async def have_markers():
        try:
            last = [await js.get_last_msg(f"KV_{name}", f"$KV.{name}.key") for name in ("old", "new")]
        except NotFoundError:  # The key has expired, and its marker is not stored yet.
            return False
        return all((message.headers or {}).get("Nats-Marker-Reason") == "MaxAge" for message in last)

    await until(have_markers)
    assert (await apply(node, text)).count(": unchanged") == 2
    exported = {"history": 1, "ttl": "1s", "compression": "s2", "limit_marker_ttl": "1h0m0s"}
    assert json.loads(await node.levee("export", "--json"))["buckets"] == {"old": exported, "new": exported}


async def test_sizes_object_stores_and_secrets_from_elsewhere(start, sink, tmp_path, monkeypatch):
    node, secret = await start(), tmp_path / "secret"
    secret.write_text("from-file\r\n")
    text = f"""
        object_stores:
          photos: {{max_bytes: 1.5MB, ttl: 86400000000000}}
        buses:
          orders:
            triggers:
              t:
                sink: {sink.url}
                auth: {{bearer: {{env: TOKEN}}, headers: {{env: prod, x-key: {{file: {secret}}}}}}}
    """

    monkeypatch.delenv("TOKEN", raising=False)
    error = await apply(node, text, expect=2)
    assert "f.yaml:9: trigger orders/t: /auth/bearer: environment variable TOKEN is not set" in error
    monkeypatch.setenv("TOKEN", "from-env")
    assert "from-" not in await apply(node, text, "--dry-run") + await apply(node, text)

    await node.send(event(1))
    headers = {name.lower(): value for name, value in (await sink.wait(1))[0].headers.items()}
    assert [headers[name] for name in ("authorization", "x-key", "env")] == [
        "Bearer from-env",
        "from-file",
        "prod",
    ]
    photos = await (await node.nats()).jetstream().object_store("photos")
    await photos.put("a", b"picture")
    assert (await photos.get("a")).data == b"picture"
    config = (await configs(node))["OBJ_photos"][0]
    assert (config["max_bytes"], config["max_age"]) == (3 << 19, 86400 * 10**9)


async def test_a_dry_run_counts_the_messages_that_the_real_run_removes(start):
    node = await start()
    nats = await node.nats()
    await apply(node, "streams: {S: {subjects: [s.*]}}")
    for number in range(10):
        await nats.jetstream().publish(f"s.{number % 2}", b"x")
    await api(nats, "STREAM.MSG.DELETE.S", {"seq": 2})

    async def state():
        return (await api(nats, "STREAM.INFO.S"))["state"]

    async def has_aged():
        return "max_age would remove 9 of 9" in await apply(
            node, "streams: {S: {max_age: 100ms}}", "--dry-run"
        )

    await until(has_aged)
    assert "remove" not in await apply(node, "streams: {S: {max_age: 1h, max_msgs: 9}}", "--dry-run")
    third = (await state())["bytes"] // 3
    for setting, limit, removed, before, after in [
        ("max_msgs_per_subject", 4, "1", 9, 8),
        ("max_msgs", 6, "2", 8, 6),
        ("max_bytes", third, "about 3", 6, 3),
    ]:
        text, counts = f"streams: {{S: {{{setting}: {limit}}}}}", f"{removed} of {before} messages"
        assert f"{setting} would remove {counts}" in await apply(node, text, "--dry-run")
        refused = await apply(node, text, expect=1)
        assert counts in refused and "pass --yes" in refused
        assert (await state())["messages"] == before
        assert f"{setting} removes {counts}" in await apply(node, text, "--yes")
        assert (await state())["messages"] == after


async def test_a_dry_run_refuses_what_the_real_run_refuses(start):
    node = await start(
        top="accounts { A { jetstream { max_file: 1MB }, users: [{user: a}] } }, no_auth_user: a"
    )
    await apply(
        node,
        """
        streams: {S: {subjects: [s.>], retention: workqueue, consumers: {c: {filter_subject: s.a}}}}
        buses: {b: {types: {t: {schema: {type: object}}}, triggers: {t: {sink: "subject:out"}}}}
        """,
    )
    before = await configs(node)

    for text, cause in [
        ("streams: {S: {storage: memory}}", "can not change storage type"),
        ("streams: {T: {subjects: [s.x]}}", "overlap"),
        ("streams: {T: {replicas: 3}}", "replicas"),
        ("streams: {T: {max_bytes: 2MB}}", "insufficient storage"),
        ("streams: {T: {max_age: 1s, duplicate_window: 2s}}", "duplicates window"),
        ("streams: {S: {consumers: {c: {max_waiting: 1}}}}", "max waiting can not be updated"),
        ("streams: {S: {consumers: {d: {filter_subject: s.*}}}}", "not unique"),
        ("streams: {S: {consumers: {c: {max_deliver: 2, metadata: {levee.dead_letter: x}}}}}", "no stream"),
        ("buses: {b: {subject: 'other.{type}'}}", "while the bus has triggers"),
        ("buses: {c: {stream: NONE}}", "no such stream"),
        ("buses: {b: {types: {t: {schema: {type: string}}}}}", "--force"),
        ("buses: {b: {triggers: {t: {sink: 'subject:out', order: key}}}}", "order can not be changed"),
        ("buses: {c: {triggers: {u: {sink: 'bus:none'}}}}", 'no bus "none"'),
        ("buses: {c: {triggers: {u: {sink: 'http://127.0.0.2/'}}}}", "127.0.0.2 is not allowed"),
        ("hooks: {h: {bus: b, dialect: github, secrets: ['[redacted]']}}", "{env: NAME}"),
    ]:
        for flags, status in [(["--dry-run"], 3), ([], 1)]:
            error = await apply(node, text, *flags, expect=status)
            assert cause in error and "f.yaml:1: " in error, text
    for text, cause in [
        ("streams: {BUS_b: {max_age: 1h}}\nbuses: {b: {max_age: 2h}}", "bus b sets it differently"),
        ("buses: {c: {schedules: {s: {schedule: 61 * * * *, type: t, source: /s}}}}", "/schedule"),
    ]:
        error = await apply(node, text, "--dry-run", expect=2)
        assert cause in error and "f.yaml:1: " in error, text
    assert await configs(node) == before


async def test_an_export_gives_another_server_the_same_streams(start, new_node):
    old, new = await start(), new_node("other")
    new.configure([new])
    new.start()
    await apply(
        old,
        """
        streams:
          COPY: {sources: [{name: SEALED}], duplicate_window: 2m}
          SEALED: {consumer_limits: {inactive_threshold: 1h0.5s}, consumers: {c: {}}}
        buckets: {indirect: {}, window: {duplicate_window: 5s}, endless: {}}
        object_stores: {photos: {}}
        buses:
          plain: {max_age: 1m, triggers: {t: {sink: "subject:out"}}}
          shop: {max_age: 1d, triggers: {t: {sink: "subject:out"}}}
        """,
    )
    nats = await old.nats()
    await edit(nats, "SEALED", sealed=True)
    await edit(nats, "KV_endless", max_msgs_per_subject=-1)
    await edit(nats, "KV_indirect", allow_direct=False)
    await edit(nats, "BUS_shop", max_bytes=50_000_000, max_age=30 * 86400 * 10**9)
    await edit(nats, "DEAD_shop", max_age=86400 * 10**9)
    before = await configs(old)
    undone = await apply(old, "buses: {shop: {max_age: 1d}}", "--dry-run")
    assert "replaces the max_age of stream BUS_shop, which is 720h" in undone

    exported = await old.levee("export")
    await new.ready()

    assert "_plain" not in exported
    for node in (old, new):
        await apply(node, exported, "--dry-run")
        await apply(node, exported)
        assert await configs(node) == before
        assert await node.levee("export") == exported


async def test_more_streams_and_consumers_than_a_page_holds_are_applied_and_exported(start):
    node, names = await start(), [f"N{number:03}" for number in range(260)]
    streams = {name: {"storage": "memory"} for name in names}
    streams[names[-1]]["consumers"] = {name: {"description": name} for name in names}

    assert (await apply(node, json.dumps({"streams": streams}))).count(": created") == 520

    exported = json.loads(await node.levee("export", "--json"))["streams"]
    assert list(exported) == names
    assert [consumer["description"] for consumer in exported[names[-1]]["consumers"].values()] == names
    overlapping = await apply(node, "streams: {NEW: {subjects: [N259]}}", "--dry-run", expect=3)
    assert "overlaps with stream N259" in overlapping
