"""Spells the steps that protect a database again after an attack: with new keys, and in new folders."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from urllib.parse import unquote, urlsplit

from threefold.kernel.installation import systemd_runs
from threefold.kernel.output.words import together
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store


def steps_after_attack(settings: Settings, superuser: str) -> list[str]:
    """Return the commands that follow the recovery, each with a remark after three spaces and "# "."""
    steps = []
    hosts_by_command: dict[str, list[str]] = {}
    for store in settings.store:
        if store.kind.has_keeper:
            hosts_by_command.setdefault(replace_key_command(store), []).append(store.host)
    if hosts_by_command:
        make_key = "ssh-keygen -q -t ed25519 -N '' -C threefold -f new-store-key"
        steps.append(f"{make_key}   # unless you have replaced the stores' keys already, make a new one")
    for command, hosts in hosts_by_command.items():
        steps.append(f"{command}   # replace the stolen key on {together(list(dict.fromkeys(hosts)))}")

    remark = "make a folder with new keys"
    if buckets := [store.name for store in settings.store if not (store.kind.has_keeper or store.is_served_here)]:
        remark = f"replace the key of {together(buckets)} at its provider, then {remark}"
    old = settings.folder.absolute()
    new = _next_folder(old)
    init = shlex.join(["threefold", "init", str(new), "--after-attack", str(old)])
    return [*steps, f"{init}   # {remark}", f"{up_command(new, superuser)}   # protect the recovered database"]


def up_command(folder: Path, superuser: str) -> str:
    """Return the command that starts the protection with the new folder."""
    service = ["--service"] if systemd_runs() else []
    return shlex.join(["threefold", "up", str(folder), "--admin", superuser, *service])


def replace_key_command(store: Store, public_key: str = "NEW PUBLIC KEY") -> str:
    """Return the command that makes a rented server accept only this key for the store's user."""
    user = unquote(urlsplit(store.url).username or "")
    return shlex.join(["sudo", "threefold-sftp", "install", user, "--key", public_key])


def _next_folder(old: Path) -> Path:
    """Propose the successor's folder: dr2 beside dr, and dr3 beside dr2."""
    numbered = re.fullmatch(r"(.*\D)(\d)", old.name)
    name = f"{numbered[1]}{int(numbered[2]) + 1}" if numbered else f"{old.name}2"
    return old.parent / name
