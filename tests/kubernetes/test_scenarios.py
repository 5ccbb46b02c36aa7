"""In no scenario may the shop miss an item, or the kubelet restart a container."""

import images
import pytest
import scenarios
from shop.run import latest_release


@pytest.mark.parametrize(
    "scenario",
    [
        scenarios.install,
        scenarios.changed_config_map,
        scenarios.rollout_restart,
        scenarios.deleted_pod,
        scenarios.scaling,
        scenarios.lost_volume,
        scenarios.all_pods_deleted,
        scenarios.slow_volume,
        scenarios.load_at_the_memory_limit,
    ],
)
async def test_the_shop_gets_through(deployment, scenario):
    await deployment.check(scenario)


async def test_the_shop_gets_through_an_upgrade_from_the_latest_release(deployment):
    await images.add_server("released", latest_release())
    await deployment.install("container.image.tag=released")
    await deployment.check(scenarios.upgrade)
