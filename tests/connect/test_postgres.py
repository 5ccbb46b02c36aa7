"""The outbox source and the LISTEN/NOTIFY source."""

import json
import socket

import pytest
from support.services import PASSWORD


def outbox(postgres, table, **more):
    return {"url": postgres.url, "table": table, **more}


async def test_a_late_commit_is_not_skipped_and_delays_no_other_row(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    insert = f"INSERT INTO {table} (payload) VALUES (%s)"
    instance = connect(postgres_outbox=outbox(postgres, table), subject="in.a")

    with postgres.connect() as late, postgres.connect() as aborted:
        late.execute("SAVEPOINT nested")
        late.execute(insert, ["late"])
        aborted.execute(insert, ["aborted"])
        postgres.execute(insert, ["early"])
        assert await streams.payloads(1) == [b"early"]
        instance.stop()
        aborted.rollback()
    instance.start()

    messages = await streams.read(2)
    assert [(m.data, m.headers["Nats-Msg-Id"]) for m in messages] == [(b"early", "c:3"), (b"late", "c:1")]


async def test_a_backlog_of_several_pages_is_read_in_order(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox("payload bytea")
    postgres.execute(f"""
        INSERT INTO {table} (payload)
        SELECT int4send(n) || repeat('x', CASE WHEN n < 10 THEN 900000 ELSE 0 END)::bytea
        FROM generate_series(0, 8191) n""")

    connect(postgres_outbox=outbox(postgres, table), subject="in.a")

    assert [int.from_bytes(payload[:4]) for payload in await streams.payloads(8192)] == list(range(8192))


@pytest.mark.parametrize("id", ["uuid DEFAULT gen_random_uuid()", "text DEFAULT gen_random_uuid()"])
async def test_other_ids_are_read_in_pages_in_the_order_of_their_transactions(postgres, streams, connect, id):
    await streams.add()
    table = postgres.outbox(id=id)
    for first, last in ((0, 0), (1, 4200), (4201, 4201)):
        postgres.execute(f"INSERT INTO {table} (payload) SELECT generate_series({first}, {last})")

    instance = connect(postgres_outbox=outbox(postgres, table), subject="in.a")

    numbers = [int(payload) for payload in await streams.payloads(4202)]
    assert (numbers[0], sorted(numbers), numbers[-1]) == (0, list(range(4202)), 4201)
    assert await instance.metric("duplicates_total") == 0
    assert "not stored in the order of their insertion" in instance.log.read_text()


async def test_any_text_is_an_id_and_may_be_used_again(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox(id="varchar")
    connect(postgres_outbox=outbox(postgres, table), subject="in.a")

    for count in (3, 6):
        ids = ["", "a b\r\nNats-Rollup: all", "x" * 2000]
        postgres.execute(f"DELETE FROM {table}")
        postgres.execute(f"INSERT INTO {table} (id) SELECT unnest(%s::text[])", [ids])
        messages = await streams.read(count)

    assert messages[2].headers["Nats-Msg-Id"].startswith("c:a%20b%0D%0ANats-Rollup:%20all:")


@pytest.mark.slow
async def test_a_silent_host_is_passed_over(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('row')")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = postgres.url.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},") + "?connect_timeout=1"

        connect(postgres_outbox=outbox(postgres, table, url=url), subject="in.a")

        assert await streams.payloads(1) == [b"row"]


async def test_columns_become_attributes_and_headers(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox('"Event Type" text, at timestamptz DEFAULT now(), body jsonb, meta jsonb')
    insert = f'INSERT INTO {table} ("Event Type", body, meta) VALUES (%s, %s, %s)'
    for kind, meta in (("order.paid", {"trace": "t1", "n": 2}), (None, None), ("a", [1]), ("last", None)):
        postgres.execute(insert, [kind, '{"total": 5}', json.dumps(meta)])

    connect(
        postgres_outbox=outbox(postgres, f"public.{table}", columns={"payload": "body", "headers": "meta"}),
        subject="in.{type}",
        cloudevents={"type": "{Event Type}", "source": "/shop", "time": "{at}"},
    )

    paid, last = await streams.read(2)
    assert (paid.subject, json.loads(paid.data), last.subject) == ("in.order.paid", {"total": 5}, "in.last")
    expected = {"trace": "t1", "n": "2", "ce-id": "1", "ce-datacontenttype": "application/json"}
    assert paid.headers.items() >= expected.items() and "ce-time" in paid.headers
    no_type, no_object = [m.headers["Levee-Dead-Reason"] for m in await streams.read(2, "CONNECT_DEAD")]
    assert "type" in no_type and "not a JSON object" in no_object


async def test_a_column_that_is_never_a_time_is_refused_before_any_row(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox("at timestamp, payload text")
    postgres.execute(f"INSERT INTO {table} (at) VALUES ('2026-01-02 03:04:05')")
    source = {"postgres_outbox": outbox(postgres, table), "subject": "in.a"}
    times = {"local": "{at}", "number": "{id}", "unknown": "{typo}", "utc": "{at}Z"}

    instance = connect(
        {"connectors": {name: {**source, "cloudevents": {"time": time}} for name, time in times.items()}}
    )

    for name, error in (("local", 'write "{at}Z"'), ("number", "type bigint"), ("unknown", "typo")):
        await instance.reaches("failing", error, name)
    assert [m.headers["ce-time"] for m in await streams.read(1)] == ["2026-01-02T03:04:05Z"]
    assert await streams.count("CONNECT_DEAD") == 0


async def test_a_dead_letter_has_its_row_and_can_be_redriven(postgres, streams, connect, nodes):
    await streams.add()
    table = postgres.outbox("at text, r json, payload text")
    for unmapped in ("[1,\r\n2]", json.dumps("x" * 65400), json.dumps("x" * 70000)):
        postgres.execute(f"INSERT INTO {table} (at, r, payload) VALUES ('soon', %s, 'data')", [unmapped])
    connect(postgres_outbox=outbox(postgres, table), subject="in.a", cloudevents={"time": "{at}"})

    row = json.loads((await streams.read(3, "CONNECT_DEAD"))[0].headers["Levee-Dead-Row"])
    await nodes[0].levee("redrive", "CONNECT_DEAD", "--yes")

    assert (row["id"], row["at"], row["r"]) == (1, "soon", [1, 2])
    events = [(m.headers["ce-id"], m.headers.get("ce-time"), m.data) for m in await streams.read(3)]
    assert events == [(id, None, b"data") for id in "123"]


async def test_a_table_or_position_that_could_skip_rows_is_refused(postgres, streams, connect):
    await streams.add()
    postgres.execute("CREATE TABLE naive (id bigserial PRIMARY KEY, payload text)")
    postgres.execute("INSERT INTO naive (payload) VALUES ('kept')")
    instance = connect(postgres_outbox=outbox(postgres, "naive"), subject="in.a")
    await instance.reaches("failing", "needs the column txid xid8 NOT NULL DEFAULT pg_current_xact_id()")
    postgres.execute("ALTER TABLE naive ADD txid xid8 NOT NULL DEFAULT pg_current_xact_id()")
    assert await streams.payloads(1) == [b"kept"]
    instance.stop()

    bucket = await streams.js.key_value("levee-connect")
    position = json.loads((await bucket.get("position.c")).value)
    position["stored"]["end"] += 1_000_000
    await bucket.put("position.c", json.dumps(position).encode())
    instance.start()
    await instance.reaches("failing", "as after a restore")
    await bucket.delete("position.c")
    await instance.reaches("running")


async def test_notifications_arrive_in_order_and_both_sources_outlast_a_crash(postgres, streams, connect):
    await streams.add()
    await streams.add("ROWS", "rows")
    table = postgres.outbox()
    listen = {"subject": "in.{channel}", "postgres_notify": {"url": postgres.url, "channels": ["a", 'B"']}}
    rows = {"subject": "rows", "postgres_outbox": outbox(postgres, table)}
    instance = connect({"connectors": {"c": listen, "rows": rows}})
    await instance.reaches("running")
    postgres.execute("SELECT pg_notify('a', n::text) FROM generate_series(0, 2999) n")
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('before')")
    assert await streams.payloads(3000) == [str(number).encode() for number in range(3000)]

    postgres.kill()
    try:
        for name in ("c", "rows"):
            await instance.reaches("failing", "Postgres", name)
    finally:
        postgres.start()
    await instance.reaches("running")
    postgres.execute("SELECT pg_notify('B\"', 'after')")
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('after')")

    last = (await streams.read(3001))[-1]
    assert (last.subject, last.data) == ('in.B"', b"after")
    assert await streams.payloads(2, "ROWS") == [b"before", b"after"]


async def test_tls_and_a_rotated_password(postgres, certificates, streams, connect, tmp_path):
    await streams.add()
    table, password = postgres.outbox(), tmp_path / "password"
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('hello'); GRANT SELECT ON {table} TO secure")
    password.write_text("outdated")
    url = postgres.url.replace("postgres@", "secure@") + "?sslmode=verify-full"

    def connector(tls):
        spec = outbox(postgres, table, url=url, password={"file": str(password)}, tls=tls)
        return {"subject": "in.a", "postgres_outbox": spec}

    untrusted = connector({**certificates.mutual, "ca_file": certificates.other_ca})
    instance = connect({"connectors": {"c": connector(certificates.mutual), "untrusted": untrusted}})
    await instance.reaches("failing", "password authentication failed")
    await instance.reaches("failing", "UnknownIssuer", "untrusted")
    password.write_text(PASSWORD)

    assert await streams.payloads(1) == [b"hello"]


async def test_the_url_may_name_the_tls_files(postgres, certificates, streams, connect):
    await streams.add()
    table, files = postgres.outbox(), f"sslcert={certificates.cert}&sslkey={certificates.key}"
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('hello'); GRANT SELECT ON {table} TO secure")
    url = postgres.url.replace("postgres@", f"secure:{PASSWORD}@")
    keywords = f"host=127.0.0.1 port={postgres.port} user = secure dbname=postgres password='{PASSWORD}'"
    specs = {
        "file": {"url": f"{url}?sslrootcert={certificates.ca}&{files}&target_session_attrs=primary"},
        "keywords": {"url": f"{keywords} sslrootcert={certificates.ca} {files.replace('&', ' ')}"},
        "overridden": {"url": f"{url}?sslrootcert=/missing&{files}", "tls": {"ca_file": certificates.ca}},
        "system": {"url": f"{url}?sslrootcert=system&{files}"},
        "untrusted": {"url": f"{url}?sslrootcert={certificates.other_ca}&{files}"},
    }
    connectors = {
        name: {"subject": "in.a", "postgres_outbox": outbox(postgres, table, **spec)}
        for name, spec in specs.items()
    }

    instance = connect({"connectors": connectors}, env={"SSL_CERT_FILE": certificates.ca})

    await instance.reaches("failing", "UnknownIssuer", "untrusted")
    assert await streams.payloads(4) == [b"hello"] * 4
