"""The operator, who takes two sites through a sequence, and then follows the advice that the product gives.

Any command may refuse. The operator confirms every plan, which excuses only what that plan says.
"""

import re
from dataclasses import dataclass
from datetime import UTC, datetime

import checks
from application import BILLING, CONFIGS, HOT_KEY, ORDERS, PREFIXES, Application, held, kept
from deployment import FEED_DELAY, SITES, other
from enumeration import OLD_DISKS, OPERATIONS, RESTORES

# Seconds in which the sites must reach a state by themselves.
PATIENCE = 20
# Seconds that the operator waits for copies before the next step. No check depends on it.
PAUSE = 3
ADVICE_ROUNDS = 4
COMMAND = re.compile(r"levee site (rejoin|promote|protect)(?:` in (east|west))?")
REPEATS = "since then a second time"
IN_THE_WAY = re.compile(r"the stream (\S+) of an earlier rejoin still exists")
DELETION = re.compile(r"delete (the standby|it)\b", re.IGNORECASE)


@dataclass
class Backup:
    site: str
    id: str
    streams: dict


@dataclass
class Moment:
    time: str
    both: dict


class Operator:
    def __init__(self, sites):
        self.sites, self.application = sites, Application(sites)
        self.active, self.is_cut = "east", False
        self.backups, self.beginning = [], None
        # The streams that need no origin, and the messages that a plan has said that a stream may repeat.
        self.deleted, self.repeats = set(), {}
        self.violations = []
        # The failovers and restores that did not take place.
        self.refusals = []

    async def run(self, name):
        """Returns the violations."""
        sequence = name.split("-")
        assert set(sequence) <= set(OPERATIONS), f"the operations are {OPERATIONS}"
        await self.prepare(set(sequence))
        for operation in sequence:
            print(f"--- {operation}, with the clients in {self.active}")
            await getattr(self, operation)()
            # A later message would reveal a purge that only one copy has.
            if operation != "purge":
                await self.application.work()
            await self.pause()
        return await self.conclude()

    async def prepare(self, operations):
        """Protects the streams, and saves the older states that the operations need."""
        await self.sites.wait_for_link()
        for name in CONFIGS:
            assert await self.application.create("east", name)
        await self.application.work()
        assert all(self.application.owed[name] for name in PREFIXES)
        assert (await self.command("west", "protect"))[0]
        await self.sites.sleep(FEED_DELAY)
        assert not (found := await self.sites.wait(self.unsettled, PATIENCE)), found
        if operations & {"rewind", "undo"} and operations & {"switchover", "promote"}:
            assert await self.back_up("west")
        if operations & set(RESTORES):
            assert await self.back_up("east")
        for site in SITES if operations & set(OLD_DISKS) else ():
            self.sites.save_disk(site)
        await self.application.work()
        await self.sites.sleep(FEED_DELAY)
        await self.pause()
        self.beginning = await self.moment() if "undo" in operations else None

    async def purge(self):
        await self.application.remove(self.active, "PURGE", PREFIXES)

    async def update(self):
        for name in PREFIXES:
            await self.application.add_subject(self.active, name)

    async def delete(self):
        await self.application.remove(self.active, "DELETE", PREFIXES)
        self.deleted = set(PREFIXES)

    async def create(self):
        await self.delete()
        self.deleted -= {name for name in PREFIXES if await self.application.create(self.active, name)}

    async def backup(self):
        await self.back_up(self.active)

    async def backup_standby(self):
        await self.back_up(other(self.active))

    async def restore(self, stream=None):
        backup = self.backups[-1]
        await self.overwrite(backup.site, backup.streams, backup=backup.id, stream=stream)

    async def restore_one(self):
        await self.restore(ORDERS)

    async def rewind(self):
        moment = await self.moment()
        await self.application.work()
        await self.pause()
        await self.restore_until(moment)

    async def undo(self):
        await self.restore_until(self.beginning)

    async def switchover(self):
        await self.fail_over("switchover")

    async def promote(self):
        await self.fail_over("promote")

    async def rejoin(self):
        await self.command(other(self.active), "rejoin")

    async def cut(self):
        self.sites.set_link(is_up=False)
        self.is_cut = True
        await self.sites.wait_for_outage()

    async def mend(self):
        self.sites.set_link(is_up=True)
        self.is_cut = False
        await self.sites.wait_for_link()

    async def old_disk(self, site=None):
        site = site or self.active
        # What only this disk has is gone with it, so earlier losses must be noticed now.
        await self.require(self.losses)
        survivor = await self.application.read(other(site))
        for name, owed in self.application.owed.items():
            owed.intersection_update(kept(survivor, name))
        await self.sites.start_from_saved_disk(site)
        if not self.is_cut:
            await self.sites.wait_for_link()

    async def old_standby_disk(self):
        await self.old_disk(other(self.active))

    async def fail_over(self, command):
        if (await self.command(other(self.active), command))[0]:
            self.active = other(self.active)
        else:
            self.refusals.append(command)

    async def command(self, site, command, stream=None):
        is_done, output = await self.sites.site_command(site, command, stream)
        print(f"{command} {stream or '--all'} in {site} {'succeeds' if is_done else 'fails'}: {output}")
        return is_done, output

    async def moment(self):
        both = await self.application.read_both()
        time = datetime.fromtimestamp(self.sites.now(), UTC).isoformat().replace("+00:00", "Z")
        await self.sites.sleep(0.01)
        return Moment(time, both)

    async def back_up(self, site):
        """A backup that is called complete has what the origins of its standbys had acknowledged."""
        before = await self.application.read_both()
        report = await self.sites.backup(site)
        print(f"backup of {site}: {report}")
        if report.get("left_out") != []:
            return False
        after = await self.application.read(site)
        for name in PREFIXES:
            is_copy = name in after and checks.origins(before, name) == [other(site)]
            missing = held(before[other(site)], name) - held(after, name)
            if is_copy and after[name].role == "standby" and missing:
                self.violations.append(f"stale backup: it is called complete, and lacks {sorted(missing)}")
        # A copy that changed meanwhile may have been saved in either state.
        steady = {name: copy for name, copy in after.items() if copy == before[site].get(name)}
        self.backups.append(Backup(site, report["id"], steady))
        return True

    async def restore_until(self, moment):
        await self.back_up(self.active)
        await self.overwrite(self.active, moment.both[self.active], until=moment.time)

    async def overwrite(self, repository, wanted, **flags):
        """Restores over the active site's streams, which should then be as `wanted`."""
        application, site = self.application, self.active
        before = await application.read(site)
        own = [backup for backup in self.backups if backup.site == repository]
        promote = any(copy.role != "origin" for backup in own for copy in backup.streams.values())
        report = await self.sites.restore(site, repository, yes=True, promote=promote, **flags)
        print(f"restore {flags} of {repository} in {site}: {report}")
        after = await application.read(site)
        questions = [f"{one['stream']}: {one['reason']}" for one in report.get("questions", [])]
        restored = {row["stream"] for row in report.get("streams", []) if row["outcome"] == "restored"}
        if not restored:
            self.refusals.append("restore")
        # The restore fails for a stream whose state at that time no backup has. It must still count what it discards.
        left_out = {row["stream"] for row in report.get("left_out", [])}
        wanted = {name: copy for name, copy in wanted.items() if name not in left_out}

        def has_asked(name, topic):
            return any(name in question and re.search(topic, question) for question in questions)

        if restored and has_asked(BILLING, REPEATS):
            self.repeats.setdefault(BILLING, set()).update(held(after, ORDERS))
        for row in report.get("plan", []):
            name = row["stream"]
            if name not in restored:
                continue
            owner = name.partition("_DIVERGED_")[0]
            discarded = held(before, name) - held(after, name)
            # The stream may still have messages that a client has removed in the backup's history.
            if len(discarded & (application.owed[owner] | {HOT_KEY})) <= row.get("discarded", 0):
                application.owed[owner] -= application.resolve(discarded)
            if name not in CONFIGS:
                continue
            self.deleted.discard(name)
            # A message that was stored after one backup and removed before the next cannot come back.
            saved = set().union(*(held(backup.streams, name) for backup in own))
            application.owed[name] |= (held(after, name) | held(wanted, name) & saved) - {HOT_KEY}
            subjects = after[name].subjects
            if name in wanted and subjects != wanted[name].subjects and not has_asked(name, "subjects"):
                self.violations.append(f"wrong subjects: {name} has {subjects}, not {wanted[name].subjects}")

    async def pause(self):
        """Lets the source catch up, and the standbys that can."""

        async def lagging():
            both = await self.application.read_both()
            unequal = [] if self.is_cut else checks.equal_standbys(both, self.deleted).values()
            return checks.source_is_current(both) or [one for one in unequal if one.startswith("unequal")]

        await self.sites.wait(lagging, PAUSE)

    async def conclude(self):
        print("--- the end")
        await self.mend()
        await self.require(lambda: checks.one_writer(self.application))
        await self.pause()
        await self.follow_advice()
        # The copies must also follow what comes next.
        await self.application.work()
        await self.sites.sleep(FEED_DELAY)
        await self.require(self.unsettled)
        both = await self.application.read_both()
        for site, streams in both.items():
            for name, copy in streams.items():
                print(f"{site} ends with {name}: {copy.role} {checks.contents(copy)} {copy.error}")
        return self.violations + checks.nothing_doubled(both, self.repeats)

    async def require(self, objections):
        self.violations += await self.sites.wait(objections, PATIENCE)

    async def losses(self):
        return checks.nothing_lost(self.application, await self.application.read_both())

    async def unprotected(self):
        return checks.equal_standbys(await self.application.read_both(), self.deleted)

    async def unsettled(self):
        both = await self.application.read_both()
        found = checks.nothing_lost(self.application, both) + checks.source_is_current(both)
        return found + list(checks.equal_standbys(both, self.deleted).values())

    async def follow_advice(self):
        """Begins with the manual's rejoin. For each stream that this leaves, it does what the product says."""
        if not await self.unprotected():
            return
        await self.rejoin()
        for _ in range(ADVICE_ROUNDS):
            names = await self.sites.wait(self.unprotected, PAUSE)
            if not names:
                return
            problems = [(site, problem) for site in SITES for problem in await self.sites.problems(site)]
            for name in names:
                own = [
                    (site, one)
                    for site, one in problems
                    if name in (one.get("stream"), one.get("remote_stream"))
                ]
                await self.repair(name, [(site, one["cause"]) for site, one in own])

    async def repair(self, name, texts):
        """Tries the advice in these texts of the sites, and in the refusals, until a step succeeds."""
        print(f"the problems of {name}: {texts}")
        tried = []
        while True:
            steps = [step for site, text in texts for step in advice(site, text)]
            steps += [(other(self.active), "rejoin"), (self.active, "rejoin")]
            # A rejoin keeps all messages, so it is preferred where the advice leaves a choice.
            steps = sorted(
                (step for step in steps if step not in tried), key=lambda step: step[1] != "rejoin"
            )
            if not steps:
                return
            tried.append(steps[0])
            site, command = steps[0]
            if command == "delete":
                print(f"delete {name} in {site}")
                if any(where == site and "save what" in text for where, text in texts):
                    # The advice has the operator set its messages aside.
                    await self.application.remove(site, "DELETE", [name])
                else:
                    await self.application.change(site, f"STREAM.DELETE.{name}")
                return
            is_done, output = await self.command(site, command, name)
            if is_done:
                return
            if earlier := IN_THE_WAY.search(output):
                # Its messages were set aside, and the advice has the operator save them.
                await self.application.remove(site, "DELETE", [earlier[1]])
                return
            texts.append((site, output))


def advice(site, text):
    """The steps that a text of a site proposes, each with the site to take it in."""
    steps = [(named or site, command) for command, named in COMMAND.findall(text)]
    return steps + ([(site, "delete")] if DELETION.search(text) else [])
