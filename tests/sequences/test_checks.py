"""Each check must notice a violation that is planted in a simulated sequence."""

import pytest
from operations import Operator
from simulated import simulated


class LosesMessage(Operator):
    async def update(self):
        assert await self.application.change("east", "STREAM.MSG.DELETE.ORDERS", {"seq": 1, "no_erase": True})


class RepeatsMessage(Operator):
    async def update(self):
        await self.sites.ask("east", [("orders.same", 1)] * 2)


class NeverMends(Operator):
    async def mend(self):
        pass

    async def follow_advice(self):
        pass


@pytest.mark.parametrize(
    ("operator", "sequence", "expected"),
    [
        (LosesMessage, "update", {"lost"}),
        (RepeatsMessage, "update", {"doubled"}),
        (NeverMends, "cut-promote", {"two writers", "unprotected"}),
    ],
)
async def test_simulation_notices_a_planted_violation(operator, sequence, expected, tmp_path):
    with simulated(tmp_path) as sites:
        violations = await operator(sites).run(sequence)
    assert {violation.partition(":")[0] for violation in violations} == expected
