"""The shop of deploy/clients is started once, and must not notice maintenance."""

import pytest
from shop import mistakes, procedures
from shop.run import running_shop


async def check(directory, steps, **setup):
    async with running_shop(directory, **setup) as run:
        for procedure in steps:
            report = await run.through(procedure)
            print(f"--- {procedure.__name__}\n{report}")
            assert report.violations == {}, f"in {procedure.__name__}; the logs are in {directory}"


async def test_a_full_stream_a_reload_fair_turns_and_a_rolling_restart_miss_and_repeat_nothing(tmp_path):
    steps = [mistakes.full_stream, procedures.reload, procedures.shared_queue, procedures.rolling_restart]
    await check(tmp_path, steps)


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [mistakes.OF_APPLICATIONS, mistakes.OF_THE_CONFIGURATION, mistakes.OF_MACHINES],
    ids=["applications", "configuration", "machines"],
)
async def test_the_status_names_each_mistake_and_the_shop_recovers(tmp_path, steps):
    await check(tmp_path, steps, levee_settings=mistakes.SETTINGS)


@pytest.mark.slow
async def test_one_shop_gets_through_all_maintenance_and_outages(tmp_path):
    await check(tmp_path, procedures.MAINTENANCE + procedures.OUTAGES)


@pytest.mark.slow
async def test_the_shop_keeps_running_through_a_restore_to_a_time(tmp_path):
    await check(tmp_path, [procedures.restore_to_a_time])


@pytest.mark.slow
async def test_a_restart_of_the_only_replica_misses_nothing(tmp_path):
    await check(tmp_path, [procedures.single_replica_restart], replicas=1)


@pytest.mark.slow
async def test_the_events_of_devices_and_kafka_reach_their_webhooks_through_a_kill(tmp_path):
    await check(tmp_path, [procedures.kill], bridges=True)
