"""Keeps for a folder's services the variables that `threefold up` has from its shell, because systemd passes none.

They go into DIR/threefold.env, which only the services' user can read and no set of files includes. The values of a
running `up` are known to work, and replace those in the file. They are read from that process, so sudo does not hide
them. Without `up`, the installing command's own variables only fill gaps.

The passphrase and the password of `--admin` belong to a person, and are never kept.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from threefold.host.systemd.account import find_account
from threefold.host.systemd.system_settings import SystemSettings, is_override, read_folder
from threefold.host.systemd.take_over import up_runs
from threefold.host.up.up_lock import read_holder
from threefold.kernel import local_files
from threefold.kernel.disk import secret_file
from threefold.kernel.disk.atomic_file import Owner, replace_file
from threefold.kernel.disk.variables_file import without_variables
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import package_folder
from threefold.kernel.output.user_shell import SYSTEM_PATH
from threefold.kernel.store_kinds import FILE_VARIABLES, STORE_KINDS
from threefold.settings.sections.sections import Settings

_OF_CONNECTIONS: Final = re.compile(
    r"(?i:(https?|all|no)_proxy)|SSL_CERT_(FILE|DIR)"
    r"|PG(HOST|HOSTADDR|PORT|DATABASE|USER|PASSFILE|SERVICE|SERVICEFILE|SYSCONFDIR|CHANNELBINDING|SSL[A-Z]+)"
)
_NAMES_A_FILE: Final = re.compile("|".join([r"\w+(FILE|DIR)|PGSSL(ROOTCERT|CERT|KEY|CRL)", *FILE_VARIABLES]))


@dataclass(frozen=True, slots=True)
class _Shell:
    """The variables and the working folder of a process. ``has_admin`` says that PGPASSWORD may be a superuser's."""

    variables: Mapping[str, str] = field(repr=False)
    folder: Path
    is_of_up: bool = False
    has_admin: bool = True


def missing_variables(folder: Path) -> dict[str, str]:
    """Return the variables that the folder's threefold.env has yet to get. Raises BadInput, Refused."""
    shell = _shell_of_up(folder) or _Shell(os.environ, Path.cwd())
    overrides = {name: value for name, value in shell.variables.items() if shell.is_of_up and is_override(name)}
    kept = read_folder(folder).variables
    wanted = _needed(read_folder(folder, overrides), shell) | overrides
    if shell.is_of_up:
        return {name: value for name, value in wanted.items() if kept.get(name) != value}
    identities = [kind.identity_variables for kind in STORE_KINDS.values()]
    settled = set(kept).union(*(names for names in identities if not names.isdisjoint(kept)))  # mix no two keys
    return {name: value for name, value in wanted.items() if name not in settled}


def keep_variables(file: Path, variables: Mapping[str, str], user: str) -> None:
    """Write the variables into the file, for ``user`` alone. Its other lines stay. Raises BadInput, Refused."""
    if file.is_symlink():  # root would copy a file of the folder's owner's choice
        raise BadInput(f"{file} is a link, and lacks variables", hint=f"add {', '.join(sorted(variables))} to it")
    before = without_variables(secret_file.read(file).decode(), variables).rstrip() if file.exists() else ""
    lines = [before or "# Variables of the services. `threefold service install` adds those of the shell."]
    lines += [_assignment(name, value) for name, value in sorted(variables.items())]
    account = find_account(user)
    owner = Owner(account.uid, account.gid) if account else None
    try:
        replace_file(file, "\n".join([*lines, ""]), owner=owner, requires_owner=False)
    except OSError as error:
        raise BadInput(f"cannot write {file}: {error.strerror}", hint="the services read their keys there") from None


def key_warnings(system: SystemSettings) -> list[str]:
    """Return what a person should know about the services' keys for stores without one in the settings."""
    file = system.environment_file
    found = [
        f"the services have no key for {name}. Unless this machine has an identity at the provider, set "
        f"secret_access_key in the settings, or write the key's variables into {file}"
        for name, variables in system.identity_variables().items()
        if variables.isdisjoint(system.variables)
    ]
    if "AWS_SESSION_TOKEN" in system.variables:
        found.append(f"AWS_SESSION_TOKEN in {file} will expire: give the services a permanent key")
    return found


def _shell_of_up(folder: Path) -> _Shell | None:
    """Read the variables of the folder's running `up`, if there is one and this process may."""
    pid = read_holder(folder).pid
    if pid is None or not up_runs(folder):
        return None
    with suppress(psutil.Error):
        up = psutil.Process(pid)
        # The folder's owner can write any process id into the lock file.
        if str(folder.resolve() / local_files.UP_LOCK) in {each.path for each in up.open_files()}:
            has_admin = any(word.partition("=")[0] == "--admin" for word in up.cmdline())
            return _Shell(up.environ(), Path(up.cwd()), is_of_up=True, has_admin=has_admin)
    return None


def _needed(system: SystemSettings, shell: _Shell) -> dict[str, str]:
    """Select the shell's variables that the system uses, in a form that works from any folder."""
    names = set(filter(_OF_CONNECTIONS.fullmatch, shell.variables)).union(*system.identity_variables().values())
    if isinstance(system.settings, Settings) and not (system.settings.system.password or shell.has_admin):
        names.add("PGPASSWORD")
    found = {name: shell.variables[name] for name in names if shell.variables.get(name)}
    if (package := package_folder()) and Path(found.get("SSL_CERT_FILE", "")).is_relative_to(package.parent):
        del found["SSL_CERT_FILE"]  # the package sets it in each process, while the machine has no authorities
    for name in filter(_NAMES_A_FILE.fullmatch, names & found.keys()):
        if os.path.lexists(shell.folder / found[name]):
            found[name] = str(shell.folder / found[name])
    found |= {name: shell.variables[name] for name in system.referenced_variables() & shell.variables.keys()}
    return found | _search_paths(shell)


def _search_paths(shell: _Shell) -> dict[str, str]:
    """Return where the shell finds programs and libraries, if a service would not look there by itself."""
    found = {}
    for name, usual in (("PATH", SYSTEM_PATH.split(":")), ("LD_LIBRARY_PATH", [])):
        folders = [each for each in shell.variables.get(name, "").split(":") if each.startswith("/")]
        if set(folders) - set(usual):
            found[name] = ":".join(dict.fromkeys([*folders, *usual]))
    return found


def _assignment(name: str, value: str) -> str:
    """Return the line that `read_variables` reads as this value. Raises BadInput if there is none."""
    is_text = value.encode(errors="replace").decode() == value
    if is_text and "'" not in value:
        return f"{name}='{value}'"
    if is_text and set(value).isdisjoint('"\\$`'):
        return f'{name}="{value}"'
    raise BadInput(
        f"cannot keep {name} for the services: its value has a quote and other special characters",
        hint="put the value into a file with mode 600, and name that in the settings as file:PATH",
    )
