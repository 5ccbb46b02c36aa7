"""What must hold after a sequence. Each function returns its objections. `both` has each site's streams."""

from application import BILLING, CONFIGS, ORDERS, held, kept
from deployment import SITES, other


async def one_writer(application):
    """At most one site accepts writes, or both report the error."""
    east, west = [await application.publish(site) for site in SITES]
    contested = [name for name in east if name in west]
    found = []
    for site in SITES if contested else ():
        problems = await application.sites.problems(site)
        reported = {problem.get("stream") for problem in problems if problem["severity"] == "error"}
        if silent := [name for name in contested if name not in reported]:
            found.append(f"two writers: both sites take writes to {silent}, and {site} reports no error")
    return found


def nothing_lost(application, both):
    """Each message that is owed is in its stream or set aside. `equal_standbys` makes that the origin."""
    found = []
    for name, owed in application.owed.items():
        present = application.resolve(set().union(*(kept(streams, name) for streams in both.values())))
        if lost := owed - present:
            found.append(f"lost: {name} lacks {sorted(lost)}")
    return found


def nothing_doubled(both, announced):
    """No origin has a message twice, unless a confirmed plan has `announced` that for its stream."""
    found = []
    for name in CONFIGS:
        for site in origins(both, name):
            doubled = {one for one, count in both[site][name].messages.items() if count > 1}
            if doubled := doubled - announced.get(name, set()):
                found.append(f"doubled: {name} in {site} repeats {sorted(doubled)}")
    return found


def source_is_current(both):
    """The source has all that its origin has."""
    sites = [site for site in origins(both, BILLING) if site in origins(both, ORDERS)]
    missing = {site: held(both[site], ORDERS) - held(both[site], BILLING) for site in sites}
    return [
        f"not sourced: {BILLING} in {site} lacks {sorted(some)}" for site, some in missing.items() if some
    ]


def equal_standbys(both, deleted):
    """Each stream has one origin and an equal standby, unless it is `deleted`. The objections are by stream."""
    found = {}
    for name in CONFIGS:
        roles = {site: both[site][name].role for site in SITES if name in both[site]}
        if name in deleted and not origins(both, name):
            continue
        if sorted(roles.values()) != ["origin", "standby"]:
            found[name] = f"unprotected: {name} has the roles {roles}"
            continue
        [site] = origins(both, name)
        origin, standby = both[site][name], both[other(site)][name]
        if standby.error:
            found[name] = f"unprotected: the standby of {name} reports: {standby.error}"
        elif contents(origin) != contents(standby):
            found[name] = f"unequal: {name} has {contents(origin)} in {site}, and {contents(standby)}"
    return found


def origins(both, name):
    return [site for site in SITES if name in both[site] and both[site][name].role == "origin"]


def contents(copy):
    return sorted(copy.messages.elements()), copy.sequences, copy.subjects
