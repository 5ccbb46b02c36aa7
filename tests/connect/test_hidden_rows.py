"""Postgres can withhold rows and notifications without an error. A connector notices, and holds nothing while it waits."""

import asyncio
import signal

import psycopg
import pytest
from pooler import PgBouncer
from support.harness import TIMEOUT, until
from support.services import unique

IDENTITY = "bigint GENERATED ALWAYS AS IDENTITY"
UUID = "uuid DEFAULT gen_random_uuid()"
SESSIONS = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'levee connect'"
HOLDERS = f"{SESSIONS} AND (backend_xmin IS NOT NULL OR pid IN (SELECT pid FROM pg_locks))"


def value(postgres, query):
    with postgres.connect(autocommit=True) as connection:
        return connection.execute(query).fetchone()[0]


def outbox(url, table):
    return {"postgres_outbox": {"url": url, "table": table}, "subject": "in.a"}


def notify(url):
    return {"postgres_notify": {"url": url, "channels": ["a"]}, "subject": "in.a"}


def numbers(count):
    return [str(number).encode() for number in range(count)]


@pytest.mark.parametrize("is_running", [False, True], ids=["at the start", "later"])
async def test_row_level_security_stops_an_outbox_until_it_sees_all_rows(
    postgres, streams, connect, is_running
):
    await streams.add()
    table, role = postgres.outbox(), unique("reader")
    postgres.execute(f"CREATE ROLE {role}; GRANT SELECT ON {table} TO {role}")
    config = outbox(f"{postgres.url}?options=-c%20role%3D{role}", table)
    if is_running:
        instance = connect(**config)
        await instance.reaches("running")
    postgres.execute(f"""
        ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;
        CREATE POLICY half ON {table} USING (id % 2 = 0);
        INSERT INTO {table} (payload) SELECT generate_series(0, 19)""")
    if not is_running:
        instance = connect(**config)

    await instance.reaches("failing", "give its user BYPASSRLS")
    assert await streams.count() == 0
    postgres.execute(f"ALTER ROLE {role} BYPASSRLS")

    assert await streams.payloads(20) == numbers(20)


@pytest.mark.parametrize(
    ("id", "txid", "reason"),
    [
        (IDENTITY, "'0'", "2 rows with ids from 3 to 4"),
        (UUID, "'0'", "rows with txid 0"),
        (UUID, "(SELECT txid FROM {} WHERE payload = '1')", "at least 2 rows"),
    ],
    ids=["integer", "uuid and zero", "uuid and a recent one"],
)
async def test_rows_with_the_txid_of_another_transaction_are_a_gap(
    postgres, streams, connect, id, txid, reason
):
    await streams.add()
    table = postgres.outbox(id=id)
    for payload in "01":
        postgres.execute(f"INSERT INTO {table} (payload) VALUES ('{payload}')")
    instance = connect(**outbox(postgres.url, table))
    await streams.read(2)
    await instance.reaches("running")

    postgres.execute(
        f"INSERT INTO {table} (txid, payload) SELECT {txid.format(table)}, generate_series(2, 3)"
    )
    await instance.stops_at_gap(reason)
    postgres.execute(f"UPDATE {table} SET txid = pg_current_xact_id() WHERE payload = '2'")
    await instance.accept_gap()
    await streams.read(3)
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('4')")

    assert await streams.payloads(4) == [b"0", b"1", b"2", b"4"]


async def test_such_a_row_is_found_below_stored_ones_and_beside_deletions(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    instance = connect(**outbox(postgres.url, table))

    with postgres.connect() as late:
        late.execute(f"INSERT INTO {table} (txid, payload) VALUES ('3', 'late')")
        postgres.execute(f"INSERT INTO {table} (payload) SELECT generate_series(0, 4)")
        await streams.read(5)
        instance.stop()
    postgres.execute(f"DELETE FROM {table} WHERE id IN (2, 3)")
    instance.start()

    await instance.stops_at_gap("ids from 1 to 1")


@pytest.mark.parametrize("id", [IDENTITY, UUID], ids=["integer", "uuid"])
async def test_updates_rewrites_savepoints_and_deletions_are_no_gap(postgres, streams, connect, id):
    await streams.add()
    table = postgres.outbox(id=id)
    insert = f"INSERT INTO {table} (payload) VALUES ('row')"
    instance = connect(**outbox(postgres.url, table))
    with postgres.connect() as late:
        late.execute(f"SAVEPOINT nested; {insert}")
        postgres.execute(insert)
        await streams.read(1)
    changes = [
        f"UPDATE {table} SET payload = 'sent'",
        f"BEGIN; {insert}; ROLLBACK",
        f"ALTER TABLE {table} ADD noise float DEFAULT random()",
        f"DELETE FROM {table} WHERE payload = 'sent'",
    ]

    for count, change in enumerate(changes, start=2):
        await streams.read(count)
        instance.stop()
        postgres.execute(change)
        postgres.execute(insert)
        # A connector audits the table when it starts.
        instance.start()

    assert await streams.payloads(6) == [b"row"] * 6
    assert await instance.metric("gap") == 0


async def test_a_waiting_outbox_holds_no_lock_and_no_snapshot(postgres, streams, connect):
    await streams.add(max_msgs=10, discard="new")
    table = postgres.outbox()
    postgres.execute(
        f"INSERT INTO {table} (payload) SELECT rpad(n::text, 40000) FROM generate_series(0, 999) n"
    )
    instance = connect(**outbox(postgres.url, table))
    await instance.reaches("failing", "maximum messages exceeded")

    assert (value(postgres, SESSIONS), value(postgres, HOLDERS)) == (1, 0)
    postgres.execute(f"BEGIN; LOCK {table} NOWAIT; ALTER TABLE {table} ADD note text; COMMIT")
    await streams.update(max_msgs=-1)

    assert [payload.strip() for payload in await streams.payloads(1000)] == numbers(1000)


@pytest.mark.slow
async def test_an_outbox_whose_link_stalls_within_a_page_keeps_no_lock(postgres, streams, connect):
    await streams.add()
    table, writers = postgres.outbox(), []
    postgres.execute(f"INSERT INTO {table} (payload) SELECT rpad('', 200000) FROM generate_series(0, 255)")

    async def forward(reader, writer, limit):
        writers.append(writer)
        while limit > 0 and (data := await reader.read(1 << 16)):
            writer.write(data)
            limit -= len(data)

    async def stall(reader, writer):
        # One connection only, so that no retry takes the lock again.
        link.close()
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", postgres.port)
        await asyncio.gather(forward(reader, far_writer, 1 << 30), forward(far_reader, writer, 1 << 20))

    link = await asyncio.start_server(stall, "127.0.0.1", 0)
    connect(
        **outbox(postgres.url.replace(f":{postgres.port}", f":{link.sockets[0].getsockname()[1]}"), table)
    )
    try:
        await until(lambda: value(postgres, f"{SESSIONS} AND wait_event = 'ClientWrite'"))

        await until(lambda: value(postgres, HOLDERS) == 0)
    finally:
        for writer in writers:
            writer.close()


async def test_a_rewrite_hides_no_row_at_a_stricter_default_isolation(postgres, streams, connect):
    await streams.add(max_msgs=1, discard="new")
    table = postgres.outbox()
    postgres.execute(f"INSERT INTO {table} (payload) SELECT generate_series(0, 4999)")
    url = f"{postgres.url}?options=-c%20default_transaction_isolation%3Dserializable"
    instance = connect(**outbox(url, table))
    await instance.reaches("failing", "maximum messages exceeded")

    with postgres.connect() as migration:
        migration.execute(f"SET lock_timeout = '1s'; ALTER TABLE {table} ADD noise float DEFAULT random()")
        await streams.update(max_msgs=-1)
        await until(lambda: value(postgres, f"{SESSIONS} AND wait_event_type = 'Lock'"))

    assert await streams.payloads(5000) == numbers(5000)


async def test_an_outbox_works_through_a_transaction_pooler_and_leaves_no_setting(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    with PgBouncer(postgres, "transaction") as pooler:
        instance = connect(**outbox(pooler.url, table))
        for number in range(5):
            postgres.execute(f"INSERT INTO {table} (payload) VALUES ('{number}')")
            assert await streams.payloads(number + 1) == numbers(number + 1)

        assert await instance.metric("errors_total") == 0
        with psycopg.connect(pooler.url, autocommit=True, prepare_threshold=None) as application:
            assert {application.execute("SHOW row_security").fetchone() for _ in range(6)} == {("on",)}


@pytest.mark.parametrize("size", [1, 3])
async def test_notify_never_runs_behind_a_transaction_pooler(postgres, streams, connect, size):
    await streams.add()
    with PgBouncer(postgres, "transaction", size) as pooler:
        instance = connect(**notify(pooler.url))

        await instance.reaches("failing", "pooler in transaction mode")

    assert "c: running" not in instance.log.read_text()


async def test_notify_works_through_a_session_pooler_and_stores_no_test_notification(
    postgres, streams, connect
):
    await streams.add()
    with PgBouncer(postgres, "session") as pooler, postgres.connect(autocommit=True) as observer:
        instance = connect(**notify(pooler.url))
        await instance.reaches("running")
        probe = value(postgres, "SELECT query FROM pg_stat_activity WHERE query LIKE 'NOTIFY levee%'")
        observer.execute(probe.replace("NOTIFY", "LISTEN"))
        await until(lambda: list(observer.notifies(timeout=0)))
        postgres.execute("NOTIFY a, 'real'")

        assert await streams.payloads(1) == [b"real"]
        assert await instance.metric("errors_total") == 0


@pytest.mark.slow
async def test_a_waiting_notify_lets_go_of_postgres_and_reports_the_loss(postgres, streams, connect):
    await streams.add(max_msgs=1, discard="new")
    instance = connect(**notify(postgres.url))
    await instance.reaches("running")

    postgres.execute("SELECT pg_notify('a', rpad(n::text, 7900)) FROM generate_series(0, 8999) n")
    await until(lambda: "notifications were lost" in instance.log.read_text(), 2 * TIMEOUT)
    await until(lambda: value(postgres, SESSIONS) == 1 and value(postgres, HOLDERS) == 0)
    await streams.update(max_msgs=-1)

    await instance.reaches("running")
    stored = [payload.strip() for payload in await streams.payloads(4000)]
    assert stored == numbers(len(stored))


@pytest.mark.slow
async def test_a_hung_notify_keeps_no_snapshot(postgres, streams, connect):
    await streams.add()
    instance = connect(**notify(postgres.url))
    await instance.reaches("running")
    instance.process.send_signal(signal.SIGSTOP)

    postgres.execute("SELECT pg_notify('a', rpad(n::text, 7900)) FROM generate_series(0, 6999) n")
    await until(lambda: value(postgres, f"{SESSIONS} AND wait_event = 'ClientWrite'"))

    await until(lambda: value(postgres, HOLDERS) == 0, 3 * TIMEOUT)


async def waiting_notify(postgres, streams, connect, count, size=1, **more):
    """Returns an instance that has stored the first of these notifications, and waits for room."""
    await streams.add(max_msgs=1, discard="new")
    instance = connect(**notify(postgres.url), **more)
    await instance.reaches("running")
    payload = f"n::text || repeat(' ', {size})"
    postgres.execute(f"SELECT pg_notify('a', {payload}) FROM generate_series(0, {count - 1}) n")
    await instance.reaches("failing", "maximum messages exceeded")
    return instance


async def stored_numbers(streams, count):
    return [payload.strip() for payload in await streams.payloads(count)]


@pytest.mark.slow
async def test_a_burst_beyond_the_backlog_waits_in_postgres_during_an_election(postgres, streams, connect):
    await waiting_notify(postgres, streams, connect, 7000, size=7900)
    blocked = f"{SESSIONS} AND wait_event = 'ClientWrite'"
    await until(lambda: value(postgres, blocked))
    # As long as a server may hold a publish.
    since = value(postgres, "SELECT now()::text")
    await until(lambda: value(postgres, f"{blocked} AND now() > timestamptz '{since}' + interval '10s'"))

    await streams.update(max_msgs=-1)

    assert await stored_numbers(streams, 7000) == numbers(7000)


async def test_a_stopping_notify_stores_what_it_has_received(postgres, streams, connect):
    instance = await waiting_notify(postgres, streams, connect, 3000)

    instance.process.send_signal(signal.SIGTERM)
    await streams.update(max_msgs=-1)

    assert await stored_numbers(streams, 3000) == numbers(3000)
    assert instance.process.wait(TIMEOUT) == 0 and "[ERR]" not in instance.log.read_text()


async def test_a_stop_during_a_burst_loses_no_notification_without_a_word(postgres, streams, connect):
    await streams.add()
    instance = connect(**notify(postgres.url))
    await instance.reaches("running")

    postgres.execute("SELECT pg_notify('a', rpad(n::text, 7900)) FROM generate_series(0, 6999) n")
    instance.stop()

    assert await streams.count() == 7000 or "that waited in Postgres" in instance.log.read_text()


async def test_notifications_outlast_a_restart_of_the_only_server(postgres, streams, connect, nodes):
    instance = await waiting_notify(postgres, streams, connect, 50, lease="3s")

    nodes[0].kill()
    await instance.reaches("failing", "connect to NATS")
    postgres.execute("SELECT pg_notify('a', n::text) FROM generate_series(50, 99) n")
    nodes[0].start()
    await nodes[0].ready()
    await streams.update(max_msgs=-1)

    assert await stored_numbers(streams, 100) == numbers(100)


async def test_a_deposed_notify_reports_its_backlog_and_stores_nothing_twice(postgres, streams, connect):
    first = await waiting_notify(postgres, streams, connect, 50, lease="3s")
    second = connect(**notify(postgres.url), lease="3s")
    first.process.send_signal(signal.SIGSTOP)
    await second.reaches("running")
    await streams.update(max_msgs=-1)
    postgres.execute("NOTIFY a, 'both'")
    await streams.read(2)
    second.stop()

    first.process.send_signal(signal.SIGCONT)
    await until(lambda: "notifications that it had received and not stored" in first.log.read_text())
    await first.reaches("running")
    postgres.execute("NOTIFY a, 'last'")

    assert await stored_numbers(streams, 3) == [b"0", b"both", b"last"]


@pytest.mark.slow
async def test_a_busy_notify_keeps_its_connections_from_an_idle_timeout(postgres, streams, connect):
    await streams.add()
    instance = connect(**notify(f"{postgres.url}?options=-c%20idle_session_timeout%3D8s"))
    await instance.reaches("running")
    sent = 0

    def has_outlasted_the_timeout():
        nonlocal sent
        postgres.execute(f"NOTIFY a, '{sent}'")
        sent += 1
        return value(postgres, f"{SESSIONS} AND now() > backend_start + interval '10s'") == 2

    await until(has_outlasted_the_timeout)

    assert await streams.payloads(sent) == numbers(sent)
