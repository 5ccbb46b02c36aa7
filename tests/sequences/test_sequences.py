"""Short sequences of operations on two sites. tests/README.md has the operations and the checks."""

import os

import pytest
from enumeration import every, longer
from operations import Operator
from processes import processes
from simulated import simulated

PAIRS = every(1) + every(2)
LONGER = longer(int(os.environ.get("LEVEE_SEQUENCES_SEED", "1")), 100)
# The samples that run without `--all`.
WITH_PROCESSES = ["switchover-restore"]
IN_THE_SIMULATION = [
    "create-backup_standby",
    "create-promote-create",
    "create-restore_one",
    "cut-old_disk",
    "cut-old_disk-purge",
    "cut-promote-create",
    "cut-promote-restore",
    "cut-restore",
    "promote-old_disk",
    "purge-cut-undo",
    "purge-old_disk-rewind",
    "purge-restore-promote",
    "restore_one-promote",
    "switchover-old_standby_disk",
    "switchover-switchover-restore",
    "switchover-switchover-rewind",
    "update-rewind",
]


async def check(sites, sequence):
    operator = Operator(sites)
    violations = await operator.run(sequence)
    assert not violations, "\n".join(violations)
    # A product that refused everything would pass the checks.
    if sequence in WITH_PROCESSES + IN_THE_SIMULATION:
        assert not operator.refusals


def cases(sample, rest):
    if named := os.environ.get("LEVEE_SEQUENCES"):
        return named.split(",")
    slow = [name for name in dict.fromkeys(rest) if name not in sample]
    return sample + [pytest.param(name, marks=pytest.mark.slow) for name in slow]


@pytest.mark.parametrize("sequence", cases(WITH_PROCESSES, PAIRS))
async def test_processes(sequence, tmp_path):
    async with processes(tmp_path) as sites:
        await check(sites, sequence)


@pytest.mark.parametrize("sequence", cases(IN_THE_SIMULATION, PAIRS + every(3) + LONGER))
async def test_simulation(sequence, tmp_path):
    with simulated(tmp_path) as sites:
        await check(sites, sequence)
