"""Fails over to a warm standby and back, as docs/howto/fail-over.md describes it."""

from __future__ import annotations

import tomllib

from tests.support.waiting import Polls, delay_thread
from tests.system.life import checks, load, recovery
from tests.system.life.machine import DISK, copy_folder
from tests.system.life.steps import Step
from tests.system.life.world import Site, World


def fail_over(world: World, former: Site, site: Site, step: Step) -> None:
    """Sets up a standby at a new site, and switches to it when production has lost its power."""
    dsn = tomllib.loads(former.settings.read_text())["system"]["dsn"].replace("127.0.0.1", former.machine.address)
    former.configure("system", site=former.name, dsn=dsn, data_dir=f"{DISK}/data")
    former.configure("recovery", site=site.name, listen=f"{site.machine.address}:5432")
    former.configure("[files]", recovery_path=f"{DISK}/uploads")
    former.restart_up()
    checks.until_protected(former)
    for name in ("keys", "secrets"):
        site.settings.parent.mkdir(exist_ok=True)
        copy_folder(former.settings.parent / name, site.settings.parent / name)
    site.settings.write_text(former.settings.read_text())
    site.configure("recovery", standby="warm", data_dir=f"{DISK}/standby")
    site.services = [f"standby --site {site.name}"]
    site.boot()
    _until_ready(site, "failover")
    if step.value("busy"):
        checks.until_protected(former)
        load.strike(world, former, step)
    former.power_off()
    _switch(world, former, site, "failover --yes --accept-loss")


def fail_back(world: World, former: Site, site: Site) -> None:
    """Rebuilds the old site as a standby, and switches to it. The other site stays as its standby."""
    site.power_off()
    site.informed = False
    (site.machine.disk / "data/postmaster.pid").unlink(missing_ok=True)
    site.services = [f"standby --site {site.name} --rebuild --accept-loss"]
    site.boot()
    site.services = [f"standby --site {site.name}"]
    _until_ready(site, "failback")
    checks.until_protected(former)
    _switch(world, former, site, "failback")
    former.protected = False


def _until_ready(site: Site, verb: str) -> None:
    agent = site.started[0]
    site.application.connect().close()
    for _ in Polls(f"standby at {site.name}", output=lambda: agent.output):
        plan = site.threefold(f"{verb} --dry-run")
        if not plan.code() and not plan.result()["not_ready"]:
            return
        delay_thread(2)


def _switch(world: World, former: Site, site: Site, words: str) -> None:
    servers = ["protect --wait", *["guard"] * world.situation.limited]
    site.services += servers
    site.started += map(site.threefold, servers)
    command = site.threefold(words)
    command.result()
    recovery.judge(world, site, command, former.latest)
