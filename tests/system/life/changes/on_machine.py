"""Takes the steps in which something fails on the machine that runs Threefold."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta

from tests.support.monitoring.receivers import webhook
from tests.support.postgres.cluster import SUPERUSER
from tests.support.waiting import Polls
from tests.system.life import checks, findings, recovery
from tests.system.life.machine import DISK
from tests.system.life.world import Site, World


def break_alerts(world: World, site: Site) -> None:
    """The file with the webhook's address gets a mode that Threefold refuses, until a person corrects it."""
    settings, address = site.settings.read_text(), site.settings.parent / "secrets/webhook"
    with ExitStack() as stack:
        with site.machine.network():
            hook = stack.enter_context(webhook())
        address.touch(0o600)
        address.write_text(hook.url)
        site.configure("alerts", webhook="file:secrets/webhook")
        site.restart_up()
        address.chmod(0o644)
        findings.until_reported(site, "alerts/*")
        address.chmod(0o600)
        site.threefold("alerts test").result()
        findings.until_ended(world, site, "alerts/*")
        site.settings.write_text(settings)
        site.restart_up()


def jump_clock(world: World, site: Site) -> None:
    """Threefold's clock is a year ahead for a while. A prune deletes nothing then, and no job stays due in a year."""
    site.threefold("snapshot").result()
    settings, store = site.settings.read_text(), world.members[0]
    snapshots = {key for key in store.objects() if key.startswith("snapshots/")}
    site.configure("retention", pitr="7d")
    site.protected = False
    site.machine.set_clock(ahead=timedelta(days=365))
    findings.until_reported(site, "*")  # the stores refuse the leader's reports, also the one about its clock
    check = site.threefold("check")
    check.code()
    if not any(each["id"] == "clock" and each["remedy"] for each in check.last("result").get("findings", ())):
        world.fault("change", f"{check.log.name} does not name the wrong clock")
    if world.situation.limited:
        checks.save(world, site)
    for _ in range(2):
        site.threefold("prune").code()
    site.machine.set_clock(ahead=timedelta())
    site.settings.write_text(settings)
    if deleted := snapshots - store.objects():
        world.fault("change", f"a prune with a wrong clock has deleted {deleted}")
    for _ in Polls("snapshot that is due within two days", every=1):
        if _next_snapshot(site) < datetime.now(UTC) + timedelta(days=2):
            break
    findings.until_ended(world, site, "clock*")


def _next_snapshot(site: Site) -> datetime:
    return datetime.fromisoformat(json.loads((site.settings.parent / "schedule.json").read_text())["snapshot"])


def move_by_dump(world: World, site: Site) -> None:
    """Moves the databases to a new cluster with the old settings, by the steps of an upgrade by dump."""
    machine, account = site.machine, world.software.account
    as_postgres = f"setpriv --reuid={account.uid} --regid={account.gid} --clear-groups"
    login = f"-h 127.0.0.1 -U {SUPERUSER}"
    site.application.disconnect()
    site.threefold("upgrade begin").result()
    site.protected = False
    machine.shell(f"pg_dumpall {login} --no-comments | grep -vx 'CREATE ROLE {SUPERUSER};' >tmp/dump.sql")
    machine.stop_postgres()
    machine.shell(f"""
        mv data tmp/former
        install -d -o {account.uid} -g {account.gid} data
        echo "$PGPASSWORD" >tmp/password
        {as_postgres} initdb -D data -U {SUPERUSER} --pwfile=tmp/password --locale=C -EUTF8 --wal-segsize=1 --no-sync
        cp -p tmp/former/*.conf data
        rm -r tmp/former
    """)
    machine.start_postgres()
    machine.shell(f"PGOPTIONS=--synchronous_commit=local psql {login} -v ON_ERROR_STOP=1 -f tmp/dump.sql postgres")
    site.threefold("upgrade accept --force").result()
    site.threefold("upgrade finish").result()
    checks.until_protected(site)


def fill_disk(world: World, site: Site) -> None:
    """The disk under Threefold's folder is full. The protection and `max_wait` go on."""
    with _on_small_disk(site):
        checks.until_protected(site)
        site.machine.shell("! cat /dev/zero >dr/filler")
        findings.until_reported(site, "own-disk")
        if world.situation.limited:
            site.protected = False
            site.machine.set_line(connected=False)
            checks.save(world, site)
            site.machine.set_line(connected=True)
        checks.save(world, site)
        checks.until_protected(site)
        recovery.inspect(world, world.latest, "status")
        site.machine.shell("rm dr/filler")
    findings.until_ended(world, site, "own-disk")


@contextmanager
def _on_small_disk(site: Site) -> Iterator[None]:
    """Moves Threefold's folder to a file system of its own, and back."""
    site.stop_up()
    site.machine.shell(
        f"mv dr moved; mkdir dr; mount -t tmpfs -o size=128m dr {DISK}/dr; cp -a moved/. dr; rm -r moved"
    )
    site.start_up()
    yield
    site.stop_up()
    site.machine.shell("cp -a dr moved; umount --lazy dr; mv -T moved dr")
    site.start_up()
