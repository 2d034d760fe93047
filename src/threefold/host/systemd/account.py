"""The user of the services: creates it and its folders, and tests as that user what the services need.

The owner of an existing file changes only as least_rights.py says. Otherwise an error names the command that does so.
"""

from __future__ import annotations

import os
import pwd
import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from threefold.host.process_table import ProcessRole
from threefold.host.systemd.units import Runtime, Service
from threefold.kernel.disk.variables_file import read_variables
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.user_shell import SYSTEM_PATH
from threefold.postgres.binaries import ServerAccount

_READ_ALL = "--init-groups --inh-caps=+dac_read_search --ambient-caps=+dac_read_search --securebits=+no_setuid_fixup"


def find_account(name: str) -> ServerAccount | None:
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        return None
    return ServerAccount(name, entry.pw_uid, entry.pw_gid)


class _ReadingAccount(ServerAccount):
    """The user of services that may read all files."""


def with_rights(account: ServerAccount, runtime: Runtime) -> ServerAccount:
    """Return the account with which the tests of this module have the rights of the services."""
    return _ReadingAccount(account.name, account.uid, account.gid) if runtime.for_root else account


def create_account(runtime: Runtime) -> ServerAccount:
    """Create a system user that cannot log in. Raises ThreefoldError."""
    shell = shutil.which("nologin", path=SYSTEM_PATH) or "/bin/false"
    options = ["--system", "--user-group", "--home-dir", str(runtime.state_dir), "--shell", shell]
    problem = _failure(["useradd", *options, runtime.user], None)
    account = find_account(runtime.user)
    if account is None:
        raise ThreefoldError(
            f"cannot create the user {runtime.user}: {problem}", hint="create it, or name another one with --user"
        )
    return account


def missing_paths(services: Sequence[Service], runtime: Runtime) -> dict[Path, bool]:
    """What has to be created, parents first. The value is True for a folder, False for an empty file."""
    wanted = {runtime.temporary_dir: True, runtime.targets_dir: True}
    wanted |= {path: True for each in services for path in (*each.folders, *each.may_create)}
    wanted |= {runtime.production_dir: True} if any(each.recovers for each in services) else {}
    wanted |= {path: False for each in services for path in each.files}
    wanted |= {parent: True for path in wanted for parent in path.parents}
    return {path: is_folder for path, is_folder in sorted(wanted.items()) if not os.path.lexists(path)}


def create_paths(paths: dict[Path, bool], runtime: Runtime, account: ServerAccount) -> None:
    """Create the folders (True) and files (False) of the services, owned by their user. Raises BadInput."""
    for path, is_folder in paths.items():
        try:
            if is_folder:
                path.mkdir(mode=0o700)
                if runtime.targets_dir.is_relative_to(path):
                    path.chmod(0o755)
                elif account.uid == 0 or runtime.for_root:  # root may start PostgreSQL below it, as another user
                    path.chmod(0o711)
            else:
                path.touch(mode=0o600, exist_ok=False)
            os.lchown(path, account.uid, account.gid)
        except OSError as error:
            raise BadInput(f"cannot create {path}: {error.strerror}", hint="choose another folder") from None


def check_program(runtime: Runtime, account: ServerAccount) -> None:
    """Check that the services' user can run Threefold.

    Raises BadInput, typically for a Python or a virtual environment in another user's home folder.
    """
    if problem := run_threefold(runtime, with_rights(account, runtime), "protect", "--help"):
        raise BadInput(
            f"the user {runtime.user} cannot run {runtime.python}: {problem}",
            hint="install Threefold where all users can read it, as a package (docs/howto/install.md) or with: "
            "/usr/bin/python3 -m venv /opt/threefold && /opt/threefold/bin/pip install .",
        )


def run_threefold(runtime: Runtime, account: ServerAccount, *arguments: str) -> str:
    """Run a command as a service would. Returns why it failed; empty if it succeeded."""
    return _failure([str(runtime.python), "-P", "-m", "threefold", *arguments], account)


def run_trial(services: Sequence[Service], runtime: Runtime, *arguments: str) -> str:
    """Run trial.py with the user and the variables of the service that protects. Returns why it failed, or ""."""
    service = next(
        each
        for each in services
        if each.name.startswith((f"threefold-{ProcessRole.PROTECT}@", f"threefold-{ProcessRole.UP}@"))
    )
    variables = {"HOME": str(Path(f"~{runtime.user}").expanduser()), **service.environment}
    for file in service.environment_files:
        variables |= read_variables(file, for_systemd=True)
    command = [str(runtime.python), "-P", "-m", "threefold.service.trial", *arguments]
    account = find_account(runtime.user)
    return _failure(command, account and with_rights(account, runtime), variables)


def check_access(services: Sequence[Service], runtime: Runtime, account: ServerAccount) -> None:
    """Check that the services' user can read and write the paths that they need.

    Raises BadInput with all paths that the user cannot read, else with one that it cannot write.
    """
    account = with_rights(account, runtime)
    services = [service for service in services if not service.as_root]
    check_reads(sorted({path for each in services for path in each.reads}), account)
    writes = {path for each in services for path in (*each.folders, *each.files, *each.data_dirs, *each.disks)}
    owned = {path for service in services for path in service.owned}
    writes = {path for path in writes if path.resolve() not in owned}
    writes |= set() if runtime.for_root else {runtime.state_dir}  # root's `up` may have made it
    for path in sorted({runtime.temporary_dir, runtime.targets_dir, *writes}):
        if _closed_parents(path, account) or (os.path.lexists(path) and not _may(account, "-w", path)):
            raise BadInput(
                f"the user {account.name} cannot write to {path}",
                hint=f"use a folder in {runtime.state_dir}, or name the owner with --user; if only Threefold uses this "
                f"path: {_grant([path], account, '-R')}",
            )


def check_reads(reads: Sequence[Path], account: ServerAccount) -> None:
    """Raise BadInput, with the command that corrects it, unless the user can read all these files."""
    if closed := [path for path in reads if not _may(account, "-r", path)]:
        for path in closed:
            if not os.path.exists(path):  # noqa: PTH110 - `Path.exists` raises PermissionError
                raise BadInput(f"{path} not found", hint="relative paths start at the folder of the settings file")
        more = f" and {len(closed) - 1} more files" if len(closed) > 1 else ""
        raise BadInput(f"the user {account.name} cannot read {closed[0]}{more}", hint=_grant(closed, account))


def _grant(paths: Sequence[Path], account: ServerAccount, *options: str) -> str:
    """The commands that give the user these paths."""
    folders = sorted({str(folder) for path in paths for folder in _closed_parents(path, account)})
    chown = shlex.join(["chown", *options, f"{account.name}:", *map(str, paths)])
    return f"{chown} && {shlex.join(['chmod', 'o+x', *folders])}" if folders else chown


def _closed_parents(path: Path, account: ServerAccount) -> list[Path]:
    existing = [each for each in {*path.parents, *path.resolve().parents} if os.path.lexists(each)]
    return [each for each in existing if not each.stat().st_mode & 0o001 and not _may(account, "-x", each)]


def _may(account: ServerAccount, right: str, path: Path) -> bool:
    return not _failure(["test", right, str(path)], account)


def _failure(command: list[str], account: ServerAccount | None, variables: Mapping[str, str] | None = None) -> str:
    if isinstance(account, _ReadingAccount):
        command = ["setpriv", f"--reuid={account.uid}", f"--regid={account.gid}", *_READ_ALL.split(), *command]
        account = None
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            check=False,
            cwd="/",
            env={"PATH": SYSTEM_PATH, **(variables or {})},
            **(account.popen() if account else {}),
        )
    except OSError as error:
        return str(error.strerror).lower()
    lines = [line.removeprefix("error: ") for line in done.stderr.splitlines() if not line.startswith("hint: ")]
    return "" if done.returncode == 0 else next(filter(None, reversed(lines)), f"exit code {done.returncode}")
