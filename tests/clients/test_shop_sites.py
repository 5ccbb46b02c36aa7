"""The shop of deploy/clients is started once, and follows its streams from site to site."""

import pytest
from shop import failovers
from test_shop import check


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 3])
async def test_one_shop_follows_a_switchover_a_switch_back_a_lost_site_and_a_fail_back(tmp_path, servers):
    await check(tmp_path, failovers.ALL, two_sites=True, replicas=servers)
