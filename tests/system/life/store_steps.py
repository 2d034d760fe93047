"""Takes the steps that concern one store. The repairs follow docs/howto/replace-a-store.md."""

from __future__ import annotations

import time
from typing import Any

from tests.support.waiting import Polls
from tests.system.life import checks, settings
from tests.system.life.steps import STRAY_FILE, Step
from tests.system.life.stores import SshServer, Store
from tests.system.life.world import Site, World

# A store that counts has every such object in its own place. It may have the log's entries in bundles instead.
_COPIED = ("epochs/", "wal/", "snapshots/", "packs/", "files/")
_SINGLE_SAVES = 12  # more than the journal has room for


def lose_store(world: World, store: Store, step: Step) -> None:
    """Stops the server. ``silent``: its machine does not even refuse connections.

    ``single``: this is the second store that is away, and the third must get the following saves.
    """
    store.machine.set_line(connected=not step.has("silent"))
    store.stop()
    if step.has("single"):
        _save_on_one_store(world, world.production)


def return_store(_: World, store: Store, __: Step) -> None:
    """Ends the fault of a store that is away or full, or has an unreadable file."""
    store.repair()


def fill_store(world: World, store: Store, _: Step) -> None:
    """Fills the store's disk, and requires `status` to name the store."""
    store.fill()

    def is_reported(status: dict[str, Any]) -> bool:
        checks.save(world, world.production)
        return any(store.name in reason["text"] for reason in status["reasons"])

    world.production.until_status(f"report of the full {store.name}", is_reported)


def litter_store(world: World, store: Store, step: Step) -> None:
    """Leaves a stray file in the newest folder of the log, and restarts production's machine.

    ``everywhere``: in each folder. ``unreadable``: Threefold cannot read the file. On an SSH server, a finding must
    name it; a bucket's damaged objects are found by a scrub.
    """
    site = world.production
    folders = sorted({key.rpartition("/")[0] for key in store.objects() if "/" in key and not key.startswith("probe/")})
    if not step.has("everywhere"):
        folders = [each for each in folders if each.startswith("log/")][-1:]
    keys = [f"{folder}/{STRAY_FILE}" for folder in folders]
    for key in keys:
        store.leave_file(key, readable=not step.has("unreadable"))
    if step.has("unreadable"):
        store.unreadable += keys
    checks.save(world, site)
    site.power_off()
    site.boot()
    checks.save(world, site)
    checks.until_protected(site)
    if step.has("unreadable") and isinstance(store, SshServer):
        site.until_status(f"finding that names {STRAY_FILE}", lambda status: STRAY_FILE in str(status["reasons"]))


def empty_store(world: World, store: Store, _: Step) -> None:
    """Gives a store a new disk."""
    store.erase()
    if isinstance(store, SshServer):
        world.production.threefold(f"store repair {store.name} --declare-empty").result()
    _until_filled(world, store, set())


def image_store(world: World, store: Store, _: Step) -> None:
    """The provider takes an image of the store's disk. Production then stores more."""
    store.take_image()
    checks.save(world, world.production)
    world.production.threefold("snapshot").result()


def roll_back_store(world: World, store: Store, step: Step) -> None:
    """Sets a store back to its image, and tells Threefold nothing. ``unseen``: production is off meanwhile."""
    site = world.production
    store.repair()
    confirmed = {key for key in store.objects() if key.startswith(_COPIED) and STRAY_FILE not in key}
    if step.has("unseen"):
        site.power_off()
    store.roll_back()
    if step.has("unseen"):
        site.boot()
    _until_filled(world, store, confirmed)


def _until_filled(world: World, store: Store, confirmed: set[str]) -> None:
    """Waits until the store counts again, because the promise covers one faulty store.

    It may count only with the objects that it had ``confirmed``. The margin lets the leader's report arrive.
    """
    site = world.production
    others = [each for each in world.members if each is not store]
    checks.save(world, site)
    deadline = time.monotonic() + world.margin_s

    def has_ended(status: dict[str, Any]) -> bool:
        if _counts(status, store.name):
            lacking = (confirmed - store.objects()).intersection(*(each.objects() for each in others))
            if not lacking:
                return True
            if time.monotonic() > deadline:
                example = min(lacking)
                world.fault("store", f"status is OK, but {store.name} lacks {len(lacking)} objects, such as {example}")
                return True
        checks.save(world, site)  # an idle leader notices an emptied store later
        return False

    site.until_status(f"filled {store.name}", has_ended)


def _counts(status: dict[str, Any], name: str) -> bool:
    stores = (status.get("leader") or {}).get("stores", ())
    is_voting = any(each["name"] == name and each["state"] == "voting" for each in stores)
    return is_voting and not any(name in reason["text"] for reason in status["reasons"])


def replace_store(world: World, store: Store, step: Step) -> None:
    """Replaces a lost store by one of its kind. ``alive``: the old store answers until it is replaced.

    S3 is replaced by editing the settings, and every other store with the one command.
    """
    site = world.production
    if not step.has("alive"):
        store.stop()
    new = world.add_store(world.situation.stores[-1])
    key, secret = new.credentials
    variables = {f"{new.name}_KEY": key, f"{new.name}_SECRET": secret}
    if store.name == "S3":
        settings.add_store(site, new, replaces=store.name)
        site.threefold(f"store replace {store.name} --dry-run", **variables).result()
        site.restart_up()
        site.threefold(f"store replace {store.name}").result()
        settings.spread(world)
        site.restart_up()
    else:
        site.threefold(f"store replace {store.name} {new.option}", **variables).result()
        settings.spread(world)
    store.stop()


def until_bundles(world: World) -> None:
    """Commits until the bucket that charges has a short bundle, which shows that the life tests what users run."""
    (bucket,) = (each for each in world.members if not isinstance(each, SshServer))
    for _ in Polls(f"bundle on {bucket.name}", every=2):
        if any(key.startswith("bundles/") and "/s" in key for key in bucket.objects()):
            return
        checks.save_rows(world, world.production, 3)


def _save_on_one_store(world: World, site: Site) -> None:
    """Saves documents while two stores are away, and counts on the third store for all but the last of them.

    Keys do not show which entry has a file. But once an entry follows a document, the previous one is stored.
    """
    (name,) = set(world.situation.stores) - world.situation.away

    def keys(kind: str) -> set[str]:
        return {key for key in world.stores[name].objects() if key.startswith("single/") and f".{kind}." in key}

    commits = []
    for _ in range(_SINGLE_SAVES):
        before = keys("files")
        commits.append(checks.save(world, site))
        for _ in Polls("single copy of a file"):
            if keys("files") > before:
                break
    [(wal_end,)] = site.application.sql("SELECT (pg_current_wal_flush_lsn() - '0/0')::int8")
    for _ in Polls("single copy of the log"):
        if any(int(key[-16:], 16) >= wal_end for key in keys("wal")):
            break
    commits[-2].point.promised = True
