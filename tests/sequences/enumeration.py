"""The operations, and the sequences in which each of them applies. `Operator` has a method for each."""

import itertools
import random

RESTORES = ("restore", "restore_one", "rewind", "undo")
OLD_DISKS = ("old_disk", "old_standby_disk")
OPERATIONS = (
    *("purge", "update", "delete", "create", "backup", "backup_standby"),
    *RESTORES,
    *("switchover", "promote", "rejoin", "cut", "mend"),
    *OLD_DISKS,
)


def applies(operation, earlier):
    """Whether an operation can have an effect after these. In doubt it can, because a refusal is tested too."""

    def holds(causes, remedies):
        return next((one in causes for one in reversed(earlier) if one in (*causes, *remedies)), False)

    is_cut = holds(["cut"], ["mend"])
    match operation:
        case "purge" | "update" | "delete" | "backup" | "rewind":
            return not holds(["delete"], ["create", *RESTORES, "promote", "old_disk"])
        case "cut" | "switchover":
            return not is_cut
        case "mend":
            return is_cut
        case "rejoin":
            return not is_cut and holds(["delete", "create", *RESTORES, "promote", *OLD_DISKS], ["rejoin"])
        case "undo":
            # Otherwise it is the same as a rewind.
            return bool(earlier)
    return True


def every(length):
    """The names of all sequences of a length, except those whose last operation ends every sequence anyway."""
    return [
        "-".join(sequence)
        for sequence in itertools.product(OPERATIONS, repeat=length)
        if sequence[-1] not in ("mend", "rejoin")
        and all(applies(operation, sequence[:at]) for at, operation in enumerate(sequence))
    ]


def longer(seed, count):
    """The names of random sequences of four to six operations."""
    rng, names = random.Random(seed), []
    for _ in range(count):
        sequence = []
        for _ in range(rng.randint(4, 6)):
            sequence.append(rng.choice([one for one in OPERATIONS if applies(one, sequence)]))
        names.append("-".join(sequence))
    return names
