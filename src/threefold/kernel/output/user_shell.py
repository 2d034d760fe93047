"""Finds out how a reader runs Threefold: with sudo or without, and by which path. hints.py applies the answer."""

from __future__ import annotations

import os
import pwd
import shlex
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.installation import in_image, is_on_system_path, lasting_python
from threefold.kernel.output.hints import Shell

SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_FIRST_PERSON_UID: Final = 1000  # UID_MIN of login.defs; the users below it cannot log in


def calling_shell(config: Path | None = None) -> Shell:
    """Describe the shell in which this command was typed. ``config``: the settings file that the command uses."""
    if in_image():
        return Shell()
    through_sudo = os.environ.get("SUDO_COMMAND", "")  # after `sudo -i`, this is the shell
    caller = os.environ.get("SUDO_UID", "")
    if "threefold" not in through_sudo or caller == str(os.geteuid()):
        return Shell(is_root=os.geteuid() == 0)
    called_sudo_itself = " -P -m threefold " in through_sudo
    if called_sudo_itself and config and str(_owner(config)) == caller:
        return Shell(is_root=False)
    return Shell(program_for_sudo(), _sudo_as(os.geteuid()), is_root=caller == "0")


def any_shell(config: Path) -> Shell:
    """Describe an administrator's new shell on this machine, for the reader of an alert or a page."""
    owner = _owner(config)
    if in_image() or owner is None:
        return Shell()
    has_sudo = shutil.which("sudo", path=SYSTEM_PATH) is not None
    sudo = _sudo_as(owner) if has_sudo and owner < _FIRST_PERSON_UID else ""
    return naming_settings(Shell(program_for_sudo(), sudo, is_root=not has_sudo), config.absolute())


def naming_settings(shell: Shell, config: Path) -> Shell:
    """Return ``shell`` for a reader whose commands would not find the settings file ``config``."""
    folder = shlex.quote(str(config.parent)) if config.name == local_files.SETTINGS else ""
    return replace(shell, settings=f"--config {shlex.quote(str(config))}", folder=folder, system=folder)


def program_for_sudo() -> str:
    """Spell the program so that sudo finds it. sudo has its own PATH, which lacks a virtual environment."""
    python = lasting_python()
    script = python.with_name("threefold")
    # Of the usual systems, only Debian and its relatives give sudo /usr/local/bin.
    found = shutil.which("threefold", path=SYSTEM_PATH if Path("/etc/debian_version").exists() else "/usr/bin")
    if is_on_system_path() or (found and Path(found).resolve() == script.resolve()):
        return "threefold"
    return shlex.join([str(script)] if os.access(script, os.X_OK) else [str(python), "-P", "-m", "threefold"])


def as_owner(folder: Path) -> str:
    """Return the prefix with which the calling shell runs a program as the owner of ``folder``."""
    owner, shell = _owner(folder), calling_shell()
    if owner is None or (owner == os.geteuid() and not shell.sudo):
        return ""
    if os.geteuid() == 0 and shell.is_root:  # the machine may have no sudo
        with suppress(KeyError):
            return f"runuser -u {shlex.quote(folder.owner())} -- "
    return _sudo_as(owner)


def _owner(path: Path) -> int | None:
    try:
        return path.stat().st_uid
    except OSError:
        return None


def _sudo_as(uid: int) -> str:
    if uid == 0:
        return "sudo "
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = f"#{uid}"
    return f"sudo -u {shlex.quote(name)} "
