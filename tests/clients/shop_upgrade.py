"""The shop through an upgrade. It runs with the upgrade suite, once the release is built."""

from shop import procedures
from shop.run import latest_release
from test_shop import check


async def test_an_upgrade_from_the_latest_release_misses_and_repeats_nothing(tmp_path):
    await check(tmp_path, [procedures.upgrade], binary=latest_release())
