"""Takes the steps in which the stores change under a running production."""

from __future__ import annotations

import shutil

from tests.support.waiting import Failed, Polls
from tests.system.life import checks, findings, settings
from tests.system.life.application import LARGE
from tests.system.life.machine import DISK
from tests.system.life.steps import STRAY_FILE
from tests.system.life.stores import Bucket, SshServer
from tests.system.life.world import Site, World


def lose_packs(world: World, site: Site) -> None:
    """A lifecycle rule deletes the packs on all stores. After a scrub, production stores their content again."""
    checks.save(world, site, f"{LARGE}scan")
    checks.until_protected(site)
    for store in world.members:
        store.delete([key for key in store.objects() if "packs/" in key])
    world.expire_moments()
    world.lacks_packs = True
    scrub = site.threefold("store scrub")
    scrub.code()
    lost = {
        each["key"].partition("/")[0] for each in scrub.last("result").get("findings", ()) if each["what"] == "lost"
    }
    if not lost >= {"packs", "files"}:
        world.fault("change", f"{scrub.log.name} does not report the lost packs of the database and of the files")
    findings.until_ended(world, site, "data-lost/*")


def lose_segments(world: World, site: Site) -> None:
    """All stores lose the newest segment of the log. After a scrub, a snapshot makes the later log usable again."""
    site.protected = False
    site.application.sql("SELECT pg_logical_emit_message(true, 'test', repeat('x', 17000000))")
    checks.until_protected(site)
    for _ in Polls("same segments on all stores", every=1):
        found = [{key for key in store.objects() if _is_under(key, "wal/")} for store in world.members]
        if found[0] and all(each == found[0] for each in found):
            break
    for store in world.members:
        store.delete([max(found[0])])
    world.expire_moments()
    world.lacks_packs = True
    site.threefold("store scrub").code()
    site.application.sql("SELECT pg_logical_emit_message(true, 'test', repeat('x', 17000000))")
    site.threefold("snapshot").result()
    findings.until_ended(world, site, "data-lost/*")


def rotate_keys(world: World, site: Site) -> None:
    """Gives each store a second access key, writes it into the settings' files, and revokes the first."""
    leader = site.status()["leader"]["pid"]
    for store in world.members:
        store.valid_keys.append(f"{store.valid_keys[-1]}-new")
    _restart_stores(world)
    settings.spread(world)
    for store in world.members:
        del store.valid_keys[0]
    _restart_stores(world)
    checks.save(world, site)
    findings.until_ended(world, site, "store*")
    if site.status()["leader"]["pid"] != leader:
        world.fault("change", "the new keys have needed a restart of the DRaaS server")


def change_master_key(world: World, site: Site) -> None:
    """A person has left. The services have to follow without a restart; the stores' keys are a step of their own."""
    leader = site.status()["leader"]["pid"]
    world.passphrase = f"{world.passphrase} again"
    (site.machine.disk / "new-passphrase").write_text(world.passphrase)
    site.threefold(f"keys rotate --passphrase --new-passphrase-file {DISK}/new-passphrase").result()
    for unfinished in site.settings.parent.glob("keys/change-*"):
        shutil.rmtree(unfinished)
    world.key_files = {f"keys/{path.name}": path.read_text() for path in site.settings.parent.glob("keys/*.key")}
    settings.spread(world)
    checks.until_protected(site)
    if site.status()["leader"]["pid"] != leader:
        world.fault("change", "the new master key has needed a restart of the DRaaS server")
    for words in ("snapshot", "keys verify"):
        site.threefold(words).result()


def overwrite(world: World, site: Site) -> None:
    """A bucket stops refusing a second create, until its provider corrects that."""
    bucket = next(each for each in world.members if isinstance(each, Bucket))
    bucket.stop()
    bucket.start(module="tests.system.life.overwriting_store")
    site.protected = False
    checks.save(world, site)  # an idle leader tests the stores only once an hour
    findings.until_reported(site, f"store-create-once/{bucket.name}")
    bucket.stop()
    bucket.start()
    site.threefold("check").result()
    findings.until_ended(world, site, f"store-create-once/{bucket.name}")


def fill_stores(world: World, site: Site) -> None:
    """All stores refuse writes. A prune still deletes the expired snapshots, and then the stores are enlarged."""
    for _ in range(2):
        site.threefold("snapshot").result()
    before = _snapshots(world)
    site.protected = False
    for bucket in world.members:
        reserve = shutil.disk_usage(bucket.disk).free * 3 // 2  # more than is free, but a prune has its part of it
        bucket.stop()
        bucket.start(f"--min-free {reserve}")
    if world.situation.limited:
        checks.save(world, site)
    findings.until_reported(site, "store-room/*")
    for words in ("prune", "prune --no-grace"):
        site.threefold(words).result()
    world.expire_moments()
    if not _snapshots(world) < before:
        world.fault("change", "prune has deleted no snapshot on the full stores")
    _restart_stores(world)
    findings.until_ended(world, site, "store-room/*")


def unmount_disk(world: World, site: Site) -> None:
    """An SSH server boots without its disk. Nothing writes into the empty folder, and then the disk is mounted."""
    server = next(each for each in world.members if isinstance(each, SshServer))
    server.stop()
    (unmounted := server.disk / "unmounted").mkdir()
    for each in server.data.iterdir():
        each.rename(unmounted / each.name)
    server.start()
    checks.save(world, site)
    site.restart_up()
    site.threefold("snapshot").result()
    site.threefold("store scrub").code()
    site.until_status("report of the missing marker", lambda status: "marker" in str(status.get("reasons")))
    own_state = server.data / ".kept"  # threefold-sftp makes that folder at each start
    if set(server.data.iterdir()) - {own_state}:
        raise Failed(f"{server.name} has taken writes without its disk")
    with server.machine.frozen():
        shutil.rmtree(own_state, ignore_errors=True)
        for each in unmounted.iterdir():
            each.rename(server.data / each.name)
    unmounted.rmdir()
    checks.save(world, site)
    findings.until_ended(world, site, "store*")


def _snapshots(world: World) -> set[str]:
    return {key for store in world.members for key in store.objects() if _is_under(key, "snapshots/")}


def _is_under(key: str, prefix: str) -> bool:
    return key.startswith(prefix) and STRAY_FILE not in key


def _restart_stores(world: World) -> None:
    world.production.protected = False
    for store in world.members:
        store.stop()
        store.start()
