"""The shop of deploy/clients is started once, and follows its streams from site to site."""

import pytest
from shop import failovers, network
from test_shop import check


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 3])
async def test_one_shop_follows_a_switchover_a_switch_back_a_lost_site_and_a_fail_back(tmp_path, servers):
    await check(tmp_path, failovers.ALL, two_sites=True, replicas=servers)


@pytest.mark.slow
async def test_four_bare_commands_take_the_shop_through_a_site_whose_packets_are_dropped(tmp_path, request):
    if network.is_within():
        await check(tmp_path, failovers.WITH_DROPPED_PACKETS, two_sites=True, replicas=1)
    else:
        network.run_within(request, tmp_path)
