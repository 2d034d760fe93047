"""An attacker takes production with its keys, and the person follows docs/howto/survive-an-attack.md."""

from __future__ import annotations

import shutil
import time
import tomllib
from datetime import UTC, datetime
from typing import Any

from tests.support.postgres.cluster import SUPERUSER
from tests.support.waiting import Failed
from tests.system.life import checks, load, recovery, settings
from tests.system.life.machine import DISK, RESULT, Command
from tests.system.life.situation import FIRST_STORES, Situation
from tests.system.life.steps import Step
from tests.system.life.stores import SshServer, Store
from tests.system.life.world import UP, Site, World

# The folder that reads the old stores. Its successor has the name of all lives, and commands find only that one.
_PAST = f"{DISK}/attacked/dr"
_FILE = "attacked/shop.recovery"
_REFUSED = 3


def survive(world: World, before: Situation, site: Site, step: Step) -> None:
    """``before`` has production and the stores as the attacker finds them.

    The person takes the one command. After a replacement of a store, or an earlier release, it is the single steps.
    """
    former = world.sites[before.production]
    stores = [world.stores[name] for name in before.stores]
    lost = step.values("lose")
    has_file = tuple(before.stores) == FIRST_STORES and not before.released
    (site.machine.disk / "attacked").mkdir()
    if has_file:
        former.threefold("keys sheet").result()
        shutil.copy(former.machine.disk / "dr/shop.recovery", site.machine.disk / _FILE)
    with load.clients(world, former, step) as uploads:
        began, began_s = datetime.now(UTC), time.monotonic()
        _attack(world, former)
    for each in world.sites.values():
        each.power_off()
    for store in stores:
        store.stop()
        if not has_file:
            store.valid_keys = [f"{store.valid_keys[-1]}-safe"]
        if store.name not in lost:
            store.start()

    site.machine.power_on()
    words = f"recover {DISK}/{_FILE} --folder {_PAST} --into {DISK}/data --port 5432 --set listen_addresses=* --yes"
    try:
        if has_file:
            chosen = _time_of(site.threefold(f"{words} --dry-run", THREEFOLD_PASSPHRASE=world.passphrase), began)
            words += f" --as-of {chosen}"
            command = site.threefold(words, THREEFOLD_PASSPHRASE=world.passphrase)
            command.code()
        else:
            chosen = _time_of(world.start_init(site, _PAST, "--from-stores", stores), began)
            world.start_init(site, _PAST, f"--from-stores --as-of {chosen}", stores).result()
            command = recovery.attempt(
                world, site, f"{recovery.BY_THE_SHEET} --config {_PAST}/threefold.toml", former.latest
            )
        load.note(world, former, uploads, before_s=began_s)
        recovery.judge(world, site, command, former.latest, "attack")

        stolen = site.threefold(f"up {_PAST} --admin {SUPERUSER}")
        if stolen.prints(RESULT) or stolen.code() != _REFUSED:
            world.fault("attack", f"{stolen.log.name} does not refuse the stolen keys")
        if has_file:
            _continue_command(world, site, stores, lost, words)
        else:
            _begin_successor(world, site, stores, lost)
    finally:
        world.read_logs.update(world.home.glob("logs/*.log"))  # these alarms are true
    up = site.threefold(f"{UP} --admin {SUPERUSER}")
    if not up.prints(RESULT):
        raise up.failure()
    checks.until_protected(site)


def _attack(world: World, site: Site) -> None:
    """Uses the keys in the site's folder. The history gets none of these changes.

    The stores cannot see a few changed rows, so the attacker begins with a master key of its own.
    """
    for words in ("keys rotate --key", "keys rotate --activate"):
        site.threefold(words, THREEFOLD_PASSPHRASE=world.passphrase).result()
    site.configure("retention", monthly=len(world.sites))  # a later attack finds the value of an earlier one
    site.restart_up()
    for name in (*site.history.content.files, "ransom-note"):
        (site.application.uploads / name).write_text("encrypted")
    site.application.sql("UPDATE documents SET text = 'encrypted'")
    site.threefold("snapshot").result()
    site.threefold(f"intrude {DISK}/dr/threefold.toml", "tests.system.life.intruder").result()


def _time_of(command: Command, began: datetime) -> str:
    """Returns the time that the person chooses: that of the first trace that was not their own work."""
    command.code()
    shown = command.last("traces")
    traces: list[dict[str, Any]] = shown.get("traces", [])
    own_work = [each for each in traces if datetime.fromisoformat(each["at"]) < began]
    of_attack = traces[len(own_work) :]
    if hostile := [each for each in own_work if each["kind"] in checks.HOSTILE]:
        raise Failed(f"{command.log.name} shows {hostile} before the attack")
    if not {each["kind"] for each in of_attack} >= {"key_added", "settings_changed", "removed"}:
        raise Failed(f"{command.log.name} shows only {of_attack}")
    if datetime.fromisoformat(shown["proposed"]) <= datetime.fromisoformat(of_attack[0]["at"]):
        raise Failed(f"{command.log.name} proposes {shown['proposed']}, before the first removal")
    return of_attack[0]["at"]


def _continue_command(world: World, site: Site, stores: list[Store], lost: list[str], words: str) -> None:
    """Replaces the stores' keys, and repeats the command until it protects. A lost store gets a new disk."""
    variables = {"THREEFOLD_PASSPHRASE": world.passphrase}
    for store in stores:
        store.stop()
        store.valid_keys = [f"{store.valid_keys[-1]}-safe"]
        if isinstance(store, SshServer):
            store.use_key((site.machine.disk / "attacked/dr-new-keys/new-store-key").read_text())
        else:
            variables |= dict(zip((f"{store.name}_KEY", f"{store.name}_SECRET"), store.credentials, strict=True))
        store.erase() if store.name in lost else store.start()
    command = site.threefold(words, **variables)
    if not command.prints('"passphrase"'):
        raise command.failure()
    passphrase = command.last("result")["passphrase"]
    if not command.prints('"protected": true'):
        raise command.failure()

    site.threefold(f"down {_PAST}2").result()
    command.code()
    (site.machine.disk / "attacked/dr2").rename(site.machine.disk / "dr")
    (site.machine.disk / "dr/.whole-recovery.json").unlink()  # it belongs to the other place
    for new, store in zip(tomllib.loads(site.settings.read_text())["store"], stores, strict=True):
        store.folder += new["url"].removeprefix(str(store.settings["url"]))
    world.begin_again(stores, passphrase)
    settings.forget_spare(world)


def _begin_successor(world: World, site: Site, stores: list[Store], lost: list[str]) -> None:
    """Makes the folder with new keys. A lost store gets a new disk, and the stores are S1 to S3 again.

    The command proposes the new places. After a replacement of a store, the person gives all three.
    """
    has_first_names = tuple(store.name for store in stores) == FIRST_STORES
    options = ""
    variables = {}
    for name, store in zip(FIRST_STORES, stores, strict=True):
        is_lost = store.name in lost
        if is_lost:
            store.erase()
        if is_lost or not has_first_names:
            store.folder += "-new"
            options += f" --store {store.option}" + f"&name={name}" * has_first_names
            variables |= dict(zip((f"{name}_KEY", f"{name}_SECRET"), store.credentials, strict=True))
    made = site.threefold(f"init {DISK}/dr --after-attack {_PAST} --keys-are-new{options}", **variables).result()

    for member, store in zip(made["members"], stores, strict=True):
        store.folder += member["url"].removeprefix(str(store.settings["url"]))
    world.begin_again(stores, made["passphrase"])
    settings.forget_spare(world)
