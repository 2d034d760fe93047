"""Takes the steps of a life, with the commands of the manual. Each public method is a verb of `Step`."""

from __future__ import annotations

import random
import re
import shutil
import time
from copy import deepcopy
from dataclasses import replace
from datetime import datetime

from tests.support.postgres.cluster import SUPERUSER
from tests.support.waiting import delay_thread
from tests.system.life import (
    attack_steps,
    checks,
    desk_steps,
    findings,
    load,
    recovery,
    settings,
    store_steps,
    switch_steps,
)
from tests.system.life.application import VIDEO
from tests.system.life.changes import at_stores, in_application, on_machine
from tests.system.life.history import Moment, Point, Recovered, faults_of
from tests.system.life.machine import DISK, RESULT, Command, copy_folder
from tests.system.life.situation import Role
from tests.system.life.software import SLOT_LIMIT_MB
from tests.system.life.steps import CHANGES, Step
from tests.system.life.world import MAX_WAIT_S, UP, Site, World

_UP_AS_ADMIN = f"{UP} --admin {SUPERUSER}"
_ARCHIVED_FILES = 1010  # --files-later restores a set of up to 1,000 files before the start
_UNLOGGED_TABLE = "CREATE UNLOGGED TABLE sessions (id serial PRIMARY KEY)"
_PITR_S = 1
_FILES_KEPT_S = 61  # a prune keeps the versions of files from a minute before its oldest snapshot
_IMPORTED_FILES = 5100  # more than one entry of the journal takes
_IDLE_S = 20  # PostgreSQL writes a last record up to 15 s after a commit
_REFUSED = 3
_NEED_PROTECTION = {
    "clone",
    "image",
    "image_store",
    "failover",
    "failback",
    "undo",
    "drill",
    "snapshot",
    "rehearse",
    "survive_attack",
}


class Person:
    def __init__(self, world: World, step: Step) -> None:
        self._world = world
        self._step = step
        self._before = deepcopy(world.situation)

    def __call__(self) -> None:
        world, step = self._world, self._step
        if step.verb in _NEED_PROTECTION or step.value("busy"):
            self._until_protected()
        world.situation.apply(step)
        if step.value("reuse"):
            world.add_site(step.subject, world.sites[step.value("reuse")].machine)
        if step.verb.endswith("_store"):
            getattr(store_steps, step.verb)(world, world.stores[step.subject], step)
        elif step.verb in CHANGES and step.verb != "pin":
            self._change()
        else:
            getattr(self, step.verb)(world.site(step.subject))

    def begin(self, site: Site) -> None:
        """Protects a new application.

        ``forever``: without max_wait. ``archive``: with many old files. ``released``: with the released build.

        S1 and S2 are OpenSSH servers, and S3 is a bucket that charges. With ``buckets`` or ``released``, the stores are
        three buckets that do not charge. With ``sftp``, S3 of those is an OpenSSH server.

        ``keeps``: the servers have threefold-sftp. ``versions``: the bucket that charges is the tutorial's, on MinIO.
        ``tuned``: the application's role has synchronous_commit = off, and an unlogged table.
        """
        world, step = self._world, self._step
        world.switch.power_on()
        for name in world.situation.stores:
            world.add_store(name)
        copy_folder(world.empty_database, site.machine.disk / "data")
        site.machine.power_on()
        site.machine.start_postgres()
        site.application.install(_ARCHIVED_FILES if step.has("archive") else 20)
        database = f"postgresql://{SUPERUSER}@127.0.0.1:5432/{world.database}"
        wait = "forever" if step.has("forever") else f"{MAX_WAIT_S}s"
        world.init(site, f"--database {database} --name shop --files uploads={DISK}/uploads --max-wait {wait}")
        site.configure("retention", pitr=f"{_PITR_S}s", daily=0, weekly=0, monthly=0, grace="0s")
        up = _UP_AS_ADMIN
        if step.has("tuned"):
            site.application.sql(f"ALTER ROLE {SUPERUSER} SET synchronous_commit = off", _UNLOGGED_TABLE)
            if (first := site.threefold(up)).code() != _REFUSED or "public.sessions" not in first.output:
                world.fault("status", f"{first.log.name} does not ask about the unlogged table")
            up += " --unlogged accept"
        _require_start(site.threefold(up))
        if world.situation.is_recommended:
            store_steps.until_bundles(world)

    def work(self, site: Site) -> None:
        """Uploads, changes and deletes a document. Other sites than production also load test data."""
        world = self._world
        if site is not world.production:
            site.application.sql("SELECT pg_logical_emit_message(false, 'test', repeat('x', 500000))")
        number = checks.save(world, site).number
        checks.save(world, site, random.Random(number).choice(site.application.documents()))
        deleted = random.Random(-number - 1).choice(site.application.documents())
        checks.save(world, site, deleted, delete=True)
        site.application.write_files({deleted: None})

    def damage(self, site: Site) -> None:
        """A program overwrites one file and deletes another, without a commit."""
        first, second, *_ = sorted(site.history.content.files)
        site.application.write_files({first: f"damaged {len(site.history.points)}", second: None})
        site.application.sql("CHECKPOINT")

    def idle(self, _: Site) -> None:
        """Time passes; ``seconds=N`` says how much."""
        delay_thread(int(self._step.value("seconds") or _IDLE_S))

    def snapshot(self, site: Site) -> None:
        self._run_job(site, "snapshot")

    def prune(self, site: Site) -> None:
        """Takes two snapshots, so that all earlier ones expire. One prune marks them, and the next deletes them."""
        self._until_protected()
        self._run_job(site, "snapshot")
        delay_thread(_PITR_S)  # with both inside the window, an earlier snapshot would have to stay for its beginning
        for job in ("snapshot", "prune", "prune"):
            self._run_job(site, job)
        if self._before.sites[site.name].role in {Role.PRODUCTION, Role.RIVAL}:
            self._world.expire_moments()
            self._world.lacks_packs = False

    def pin(self, site: Site) -> None:
        """Pins a snapshot, works on, and prunes the log after it. Then every pin of the life is recovered.

        ``only``: the step ends after the pin and some work.
        """
        world = self._world
        self._until_protected()
        name = f"copy-{len(world.pins)}"
        taken = site.threefold(f"snapshot --pin {name}").result()
        at = datetime.fromisoformat(taken["taken"])
        world.pins[name] = Moment(site.history, len(site.history.points), at, protected=True)
        checks.save(world, site, site.application.documents()[0])
        if self._step.has("only"):
            self.work(site)
            return
        is_old_at = time.monotonic() + _FILES_KEPT_S
        for _ in range(3):
            self.work(site)
            site.application.sql("SELECT pg_logical_emit_message(true, 'test', repeat('x', 17000000))")  # a segment
        site.restart_up()  # the newest epoch's log is never deleted
        checks.until_protected(site)
        delay_thread(max(0, is_old_at - time.monotonic()))
        self.prune(site)
        snapshots = {each["id"]: each for each in site.threefold("list").result()["snapshots"]}
        if not (
            snapshots[taken["id"]]["single_moment"] or world.situation.having(Role.COPY, Role.STALE, Role.DETACHED)
        ):
            world.fault("change", f"the prune has kept the log after the pin {name}")
        for each, moment in world.pins.items():
            recovery.inspect(world, moment, "recovery", f"--to pin:{each}")

    def scrub(self, site: Site) -> None:
        """A scrub may fail for as long as the stores keep moments whose packs are lost."""
        command = site.threefold("store scrub")
        if command.code() and not (self._world.lacks_packs and command.last("result")):
            raise command.failure()

    def drill(self, site: Site) -> None:
        self._run_job(site, "drill run")

    def undo(self, site: Site) -> None:
        """Deletes a row by mistake, and takes that back after further work."""
        world, application = self._world, site.application
        name = application.documents()[0]
        text = site.history.content.rows[name]
        mistake = checks.save(world, site, name, delete=True)
        checks.save(world, site)
        ((transaction,),) = application.sql(f"SELECT xmin::text FROM commits WHERE number = {mistake.number}")
        site.threefold(f"records undo {transaction} --table documents --role {SUPERUSER} --apply").result()
        content = site.history.content
        site.history.points.append(Point(replace(content, rows={**content.rows, name: text}), returned=True))

    def connect_desk(self, site: Site) -> None:
        """Sets up an emergency desk on a machine of its own, and connects production to it."""
        self._until_protected()
        desk_steps.connect(self._world, site)

    def cut(self, site: Site) -> None:
        site.machine.set_line(connected=False)
        site.protected = False

    def reconnect(self, site: Site) -> None:
        site.machine.set_line(connected=True)

    def lose_slot(self, site: Site) -> None:
        """Writes more WAL than the primary keeps for the stores."""
        checks.save(self._world, site)
        segment = "SELECT pg_logical_emit_message(false, 'test', 'x'), pg_switch_wal()"
        site.application.sql(*[segment] * (SLOT_LIMIT_MB + 4), "CHECKPOINT")

    def off(self, site: Site) -> None:
        """Cuts the power. With ``busy=files`` or ``busy=rows``, clients are writing; see `load.strike`.

        With ``import``, the last save has a video and thousands of small files.
        """
        if self._step.has("import"):
            self._until_protected()
            site.application.move_in("import", {f"{number}": f"imported {number}" for number in range(_IMPORTED_FILES)})
            checks.save(self._world, site, f"{VIDEO}visit")
        if self._step.value("busy"):
            load.strike(self._world, site, self._step)
        site.power_off()

    def destroy(self, site: Site) -> None:
        self.off(site)
        shutil.rmtree(site.machine.disk)

    def boot(self, site: Site) -> None:
        """Starts PostgreSQL and the services. On a clone, a tester then begins to work."""
        world = self._world
        state = world.situation.sites[site.name]
        is_new_clone = self._before.sites[site.name].role is Role.CLONE
        if is_new_clone:
            self._until_protected()
        site.boot(connected=not state.cut)
        if site.has_agent and state.role is Role.REPLACED:
            _start_by_hand(site)
        site.informed |= state.role is Role.REPLACED and world.situation.reads_stores(site.name)
        if state.role is Role.RIVAL:
            world.undecided = True
            checks.save(world, site)
            site.until_status("protection of a clone that is alone", checks.is_protected)
        if is_new_clone and world.situation.limited:
            self.work(site)

    def clone(self, site: Site) -> None:
        """Copies production's disk to another machine. Production works on, so the two histories differ."""
        production = self._world.production
        production.machine.take_image(site.machine.disk)
        site.application.history = production.history.branch(site.name)
        self._work_on(production)

    def image(self, site: Site) -> None:
        site.machine.take_image(site.machine.disk.with_suffix(".image"))
        site.image = site.history.branch(site.machine.name)
        self._work_on(site)

    def roll_back(self, site: Site) -> None:
        """Boots the image, and recovers the lost commits as `status` says. ``undecided``: the loss stays open."""
        world = self._world
        abandoned = world.latest
        known = {loss["id"] for loss in site.status().get("losses") or ()}
        site.power_off()
        copy_folder(site.machine.disk.with_suffix(".image"), site.machine.disk)
        site.application.history = site.image
        site.history.strays = abandoned.history.versions()  # the roll-back has just deleted the newer files
        site.boot()
        if self._before.sites[site.name].image_has_old_settings:
            if world.situation.limited:
                checks.save(world, site)
            self._update_and_restart(site)
        checks.save(world, site)

        def new_losses(status: dict) -> list[dict]:
            return [loss for loss in status.get("losses") or () if loss["state"] == "open" and loss["id"] not in known]

        loss = new_losses(site.until_status("report of the lost commits", new_losses))[0]
        options = " ".join(re.findall(r"--(?:to|snapshot|history) \S+", loss["command"]))
        recovery.inspect(world, abandoned, "report", options)
        checks.until_protected(site)
        if self._step.has("undecided"):
            world.undecided = True
        else:
            site.threefold(f"status --accept-loss {loss['id']}").result()

    def begin_recovery(self, site: Site) -> None:
        """Interrupts a recovery, and leaves its folder for a later `recover`."""
        recovery.prepare(self._world, site)
        recovery.interrupt(site, recovery.BY_THE_SHEET)

    def recover(self, site: Site) -> None:
        """Takes the first two steps of the sheet.

        ``to=N``: the time of the Nth last check. ``later``: with --files-later, which is killed when the application
        can start. ``sorts``: the machine sorts differently. ``interrupt=N``: a first attempt is killed at its Nth line.
        ``pin``: the newest pinned copy, if there is one. ``reuse=a``: with --reuse, in the folder of that site.
        ``tuned``: it must name the unlogged table of `begin`.
        """
        world, step = self._world, self._step
        if step.value("reuse"):
            self._recover_in_place(site)
            return
        is_repeated = site.settings.exists()
        if not is_repeated:
            if step.has("sorts"):
                (site.machine.disk / "locales").symlink_to(world.software.other_locales())
            recovery.prepare(world, site)
        latest = recovery.BY_THE_SHEET + " --files-later" * step.has("later")
        moment, target = self._target()
        words = latest + target
        if step.value("interrupt"):
            recovery.interrupt(site, words, int(step.value("interrupt")))
            is_repeated = True
        command = recovery.attempt(world, site, words, moment)
        if is_repeated and not recovery.has_recovered(command) and command.code() in {2, _REFUSED}:
            recovery.erase(site)
            command = recovery.attempt(world, site, words, moment)
        if self._may_be_refused(moment) and not recovery.has_recovered(command):
            recovery.erase(site)
            moment = world.latest
            command = recovery.attempt(world, site, latest, moment)
        recovery.judge(world, site, command, moment)
        if step.has("tuned") and "as accepted: public.sessions" not in command.output:
            world.fault("recovery", f"{command.log.name} does not name the table that it has emptied")

    def _recover_in_place(self, site: Site) -> None:
        world, name = self._world, self._step.value("reuse")
        has_nothing_to_lose = world.sites[name].protected
        recovery.prepare_reuse(world, world.sites[name], is_running=self._before.sites[name].running)
        latest = f"{recovery.BY_THE_SHEET} --reuse"
        moment, target = self._target()
        command = recovery.attempt(world, site, latest + target, moment)
        if self._may_be_refused(moment) and not recovery.has_recovered(command):
            moment = world.latest
            command = recovery.attempt(world, site, latest, moment)
        if has_nothing_to_lose and "--accept-loss" in site.recovery:
            world.fault("recovery", f"{command.log.name} needs --accept-loss, although the site was protected")
        recovery.judge(world, site, command, moment)

    def _target(self) -> tuple[Moment, str]:
        """Returns the moment that the step recovers, and the option of `recover` for it."""
        world, step = self._world, self._step
        if step.has("pin") and world.pins:
            name = next(reversed(world.pins))
            return world.pins[name], f" --to pin:{name}"
        if step.value("to") and world.moments:
            moment = world.moments[-int(step.value("to")) :][0]
            return moment, f" --to {moment.time.isoformat()}"
        return world.latest, ""

    def _may_be_refused(self, moment: Moment) -> bool:
        return moment.may_be_refused and moment not in self._world.pins.values()

    def finish_files(self, site: Site) -> None:
        """Continues the recovery with --files-later, unless it was faster than its interruption."""
        if (site.application.uploads / ".threefold-restore").exists():
            site.threefold(site.recovery).result()
        found = site.application.read()
        for text in faults_of(self._world.latest, Recovered(found)):
            self._world.fault("recovery", f"after the last file: {text}")
        site.history.points.append(Point(found))

    def protect(self, site: Site) -> None:
        """Takes the sheet's last step. It may need --take-over only if production has lived since the recovery.

        ``inherits``: the protection must continue from an earlier snapshot, and no new one ends while the site runs.
        """
        world, before = self._world, self._before
        former = world.sites[before.production]
        if before.healthy and not former.protected:
            checks.until_protected(former)
        up = site.threefold(_UP_AS_ADMIN)
        if up.prints(RESULT):
            if before.leader_lives:
                world.fault("unasked", f"{up.log.name} has replaced a living production")
        elif up.code() == _REFUSED and before.sites[site.name].outdated:
            _require_start(site.threefold(f"{_UP_AS_ADMIN} --take-over"))
        else:
            raise up.failure()
        former.protected = False
        checks.until_protected(site)
        if self._step.has("inherits"):
            self._stay_on_earlier_snapshot(site)

    def _stay_on_earlier_snapshot(self, site: Site) -> None:
        """Begins a snapshot that takes hours, for which the leader's own waits, and prunes all that can go."""
        site.threefold("snapshot --read-rate 32kB/s").prints("copying the database")
        for _ in range(2):
            self._run_job(site, "prune")
        self._world.expire_moments()
        listed = site.threefold("list").result()
        if any(each["timeline"] == listed["log"]["timeline"] for each in listed["snapshots"]):
            self._world.fault("at once", f"`up` at {site.name} has waited for a snapshot")

    def rehearse(self, site: Site) -> None:
        """Takes the sheet's last step beside a living production, and leaves the machine as it is."""
        up = site.threefold(_UP_AS_ADMIN)
        if up.prints(RESULT):
            self._world.fault("unasked", f"{up.log.name} has replaced a living production")
        elif up.code() != _REFUSED:
            raise up.failure()

    def take_over(self, site: Site) -> None:
        """Makes a replaced site or a clone production on purpose.

        One from before a move by dump is refused. With ``back``, the person then types the commands of the hint.
        """
        before = self._before.sites[site.name]
        if self._world.production is site:
            site.forbidden.clear()
            site.informed = False
            self._world.sites[self._before.production].protected = False
        if before.has_old_settings:
            self._update_and_restart(site)
        for booting in site.started[:1]:  # none at a site that has run since its set-up
            booting.prints("starting the")
        up = site.threefold(f"{_UP_AS_ADMIN} --take-over")
        if not before.is_before_move:
            _require_start(up)
        elif up.code() != _REFUSED or "before an upgrade" not in up.last("error")["error"]:
            raise up.failure()
        elif self._step.has("back"):
            for words in re.findall(r"(?m)^ +threefold (.*)", up.last("error")["hint"]):
                site.threefold(words).result()
        else:
            return
        checks.until_protected(site)

    def retire(self, site: Site) -> None:
        """Retires a replaced site, whose waiting commits must not return, and then switches it off for good."""
        site.threefold(f"down {DISK}/dr --retire --admin {SUPERUSER}").result()
        site.services = []
        checks.waiting_commits(self._world)
        if site.application.sql("SHOW transaction_read_only") != [("on",)]:
            self._world.fault("one history", f"the application can still write at {site.name}, which is retired")
        self.destroy(site)

    def detach(self, site: Site) -> None:
        site.threefold(f"down {DISK}/dr --release --admin {SUPERUSER}").result()
        site.services = []

    def failover(self, site: Site) -> None:
        switch_steps.fail_over(self._world, self._world.sites[self._before.production], site, self._step)

    def failback(self, site: Site) -> None:
        switch_steps.fail_back(self._world, self._world.sites[self._before.production], site)

    def survive_attack(self, site: Site) -> None:
        """Production is attacked under load, and this new machine takes its place. ``lose=S1``: a store is lost too."""
        attack_steps.survive(self._world, self._before, site, self._step)

    def upgrade(self, site: Site) -> None:
        """Installs the build under test on all machines, restarts the stores and production, and retires the rest."""
        world = self._world
        for each in (*world.members, *world.sites.values()):
            each.machine.commit = world.software.commit
        for store in world.members:
            if store.name not in world.situation.away:
                store.stop()
                store.start()
        site.restart_up()
        found = site.threefold("upgrade check").result()["threefold"]
        old = set().union(*found["held_back"].values())
        for each in found["processes"]:
            if each["name"] in old and each["host"] not in {None, site.machine.name}:
                site.threefold(f"upgrade forget {each['name']} --force").result()

    def _change(self) -> None:
        world, verb = self._world, self._step.verb
        self._until_protected()
        # A pin never expires, so the loss of its objects would be reported for the rest of the life.
        while world.pins and verb in {"lose_packs", "lose_segments"}:
            world.production.threefold(f"snapshot --unpin {world.pins.popitem()[0]}").result()
        world.known_findings = findings.current(world.production)
        (module,) = (each for each in (at_stores, in_application, on_machine) if hasattr(each, verb))
        getattr(module, verb)(world, world.production)

    def _until_protected(self) -> None:
        if self._before.healthy and not self._world.production.protected:
            checks.until_protected(self._world.production)

    def _update_and_restart(self, site: Site) -> None:
        site.power_off()
        settings.update(self._world, site)
        site.boot()

    def _work_on(self, site: Site) -> None:
        site.protected = False  # the guard counts the pause for the image as a wait
        self.work(site)
        checks.until_protected(site)

    def _run_job(self, site: Site, words: str) -> None:
        """Runs a job as its timer does. Outside production, it may be refused."""
        command = site.threefold(words)
        if command.code() and site is self._world.production:
            raise command.failure()


def _start_by_hand(site: Site) -> None:
    """Starts the database of a replaced site if its agent refuses to, as a person might."""
    if not site.started[0].prints('"event": "state"'):
        site.machine.start_postgres("standby" if (site.machine.disk / "standby").exists() else "data")


def _require_start(up: Command) -> None:
    if not up.prints(RESULT):
        raise up.failure()
