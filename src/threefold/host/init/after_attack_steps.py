"""Spells the steps that protect a database again after an attack: with new keys, and in new folders."""

from __future__ import annotations

import re
import shlex
from datetime import datetime
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from threefold.host.init.from_stores.later_stores import later_stores
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.installation import systemd_runs
from threefold.kernel.output.words import together
from threefold.settings.no_credentials import store_argument
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store

NEW_KEY_FILE: Final = "new-store-key"


def is_attacked(settings: Settings) -> bool:
    """Decide whether an attacker may have the folder's keys. Without stores that keep, it has no ``as_of``."""
    return settings.system.as_of is not None or (settings.folder / local_files.ATTACKED).exists()


def attacked_until(settings: Settings) -> datetime | None:
    """Return a time that the folder's attack precedes, or None if it knows of none."""
    return (settings.system.as_of or SystemClock().now()) if is_attacked(settings) else None


def steps_after_attack(settings: Settings, superuser: str) -> list[str]:
    """Return the commands that follow the recovery, each with a remark after three spaces and "# "."""
    steps = []
    hosts_by_command: dict[str, list[str]] = {}
    later = later_stores(settings.folder)
    stores = [each for each in settings.store if each.name not in {store.replaces for store in later}]
    for store in stores:
        if store.kind.has_keeper:
            hosts_by_command.setdefault(replace_key_command(store), []).append(store.host)
    if hosts_by_command:
        make_key = f"ssh-keygen -q -t ed25519 -N '' -C threefold -f {NEW_KEY_FILE}"
        steps.append(f"{make_key}   # unless you have replaced the stores' keys already, make a new one")
    for command, hosts in hosts_by_command.items():
        steps.append(f"{command}   # replace the stolen key on {together(list(dict.fromkeys(hosts)))}")

    replacements = []
    for store in later:
        old_address = next(each.address for each in settings.store if each.name == store.replaces)
        doubt = f"{store.address} has replaced {old_address} after the chosen time. If that was your own work"
        if store.kind.has_keeper:
            steps.append(
                f"{replace_key_command(store)}   # {doubt}, replace the key on the new server, otherwise on the old one"
            )
        replacements += ["--store", store_argument(store.model_copy(update={"name": store.replaces}))]
    for store in (each for each in stores if each.is_served_here):
        replacements += ["--store", f"NEW_FOLDER?name={store.name}"]

    remark = "make a folder with new keys"
    if buckets := [each.name for each in (*stores, *later) if not (each.kind.has_keeper or each.is_served_here)]:
        remark = f"replace the key of {together(buckets)} at its provider, then {remark}"
    if later:
        remark += ". Leave out a --store that is not your own"
    old = settings.folder.absolute()
    new = next_folder(old)
    init = shlex.join(["threefold", "init", str(new), "--after-attack", str(old), *replacements])
    return [*steps, f"{init}   # {remark}", f"{up_command(new, superuser)}   # protect the recovered database"]


def up_command(folder: Path, superuser: str) -> str:
    """Return the command that starts the protection with the new folder."""
    service = ["--service"] if systemd_runs() else []
    return shlex.join(["threefold", "up", str(folder), "--admin", superuser, *service])


def replace_key_command(store: Store, public_key: str = "NEW PUBLIC KEY") -> str:
    """Return the command that makes a rented server accept only this key for the store's user."""
    return shlex.join(["sudo", "threefold-sftp", "install", _user_of(store), "--key", public_key])


def lock_out_command(store: Store, public_key: str) -> str:
    """Return the line that also stops the expiry. It works with every release of threefold-sftp."""
    return f"{replace_key_command(store, public_key)} && {expiry_command(store, 'hold')}"


def expiry_command(store: Store, verb: str) -> str:
    """Return the command ``hold`` or ``resume`` for a rented server."""
    return shlex.join(["sudo", "threefold-sftp", verb, _user_of(store)])


def _user_of(store: Store) -> str:
    return unquote(urlsplit(store.url).username or "")


def next_folder(old: Path) -> Path:
    """Propose the successor's folder: dr2 beside dr, and dr3 beside dr2."""
    numbered = re.fullmatch(r"(.*\D)(\d)", old.name)
    name = f"{numbered[1]}{int(numbered[2]) + 1}" if numbered else f"{old.name}2"
    return old.parent / name
