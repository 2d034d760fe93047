"""Installs what a recovered server needs from the distribution's packages, on Debian and its relatives.

No repository is added: that would trust another party's packages, which is the administrator's decision.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, NotFound, ThreefoldError
from threefold.kernel.output.user_shell import SYSTEM_PATH
from threefold.postgres.binaries import Binaries, find_binaries
from threefold.recover.machine.lacks import LackEffect, lacks
from threefold.recover.machine.needs import ADD_REPOSITORY, MachineNeed, PackageManager, for_programs
from threefold.recover.machine.offer import inspect_offer
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.sections.sections import Settings

# While this file exists, the server's package creates no cluster, which would take the port (pg_createcluster(1)).
# It also shows that an installation was interrupted.
_NO_CLUSTER: Final = Path("/etc/postgresql-common/createcluster.d/threefold-recover.conf")
_LOCK_TIMEOUT_S: Final = 900  # a new server often installs its updates just now
_APT_SETTINGS: Final = f'DPkg::Lock::Timeout "{_LOCK_TIMEOUT_S}";\n'
_LOCKED: Final = "Could not get lock"
_LOCK_PAUSE_S: Final = 1
_SHOWN_LINES: Final = 4


def can_install() -> bool:
    """Decide whether this process can install packages."""
    return os.geteuid() == 0 and shutil.which("apt-get", path=SYSTEM_PATH) is not None


def missing_packages(settings: Settings, server: ServerFacts) -> list[MachineNeed]:
    """List what this machine lacks, and a package can supply.

    Without PostgreSQL's programs, the list has all locales and extensions, because only those programs can test them.
    """
    if not server.major:
        return []
    programs = MachineNeed(f"PostgreSQL {server.major}", for_programs(server.major, PackageManager.APT))
    try:
        found = lacks(server.record, inspect_offer(binaries_for(settings, server), server.record))
    except (NotFound, BadInput):
        return [programs, *(each for each in server.needs[1:] if each.command)]
    commands = {each.command: each.what for each in found if each.effect is not LackEffect.WORKS}
    needs = [programs] * _NO_CLUSTER.exists()
    for command, what in commands.items():
        if command.endswith(programs.command):
            needs.append(programs)
        elif command.startswith("apt-get install "):
            needs.append(MachineNeed(what, command))
    return list(dict.fromkeys(needs))


def needs_repository(server: ServerFacts, missing: Sequence[MachineNeed]) -> bool:
    """Decide whether the distribution lacks the server's PostgreSQL. Without lists of packages, that is unknown."""
    is_missing = any(each.command == for_programs(server.major, PackageManager.APT) for each in missing)
    return is_missing and _is_listed("postgresql-common") and not _is_listed(f"postgresql-{server.major}")


def _is_listed(package: str) -> bool:
    return not _run(f"apt-cache show --no-all-versions {package} | grep -q '^Version:'")


def binaries_for(settings: Settings, server: ServerFacts) -> Binaries:
    """Find the programs that would run the recovered server. Raises NotFound, BadInput."""
    configured = settings.recovery.binaries
    return find_binaries(server.major, configured and settings.path(configured))


def install_packages(settings: Settings, server: ServerFacts, note: Callable[[str], None]) -> None:
    """Install what is missing, as root. Raises ThreefoldError if PostgreSQL is still missing then.

    Any other failure is only noted: the recovery checks the machine itself, and knows what it can do without.
    """
    if not missing_packages(settings, server):
        return
    _run("dpkg --configure -a")  # neither step has to succeed for the installation to work
    update_lists(note)
    _NO_CLUSTER.parent.mkdir(parents=True, exist_ok=True)
    _NO_CLUSTER.write_text("create_main_cluster = false\n")
    failures: dict[MachineNeed, str] = {}
    # The list is made again after each installation: the first one shows which of the others are needed.
    while need := next((each for each in missing_packages(settings, server) if each not in failures), None):
        note(f"installing {need.what}")
        failures[need] = _run(need.command)
        if failures[need]:
            with suppress(NotFound, BadInput):
                binaries_for(settings, server)
                note(f"cannot install {need.what}: {failures[need]}")
                continue
            _NO_CLUSTER.unlink()
            raise _not_installed(server.major, failures[need])
    _NO_CLUSTER.unlink()


def update_lists(note: Callable[[str], None]) -> None:
    """Read the lists of packages, after another program has ended doing so. apt does not wait for that lock."""
    note("reading the lists of packages")
    for attempt in range(_LOCK_TIMEOUT_S // _LOCK_PAUSE_S):
        if _LOCKED not in _run("LC_ALL=C apt-get update"):
            return
        if attempt == 0:
            note("waiting for another program that is reading the lists of packages")
        time.sleep(_LOCK_PAUSE_S)


def _not_installed(major: int, reason: str) -> ThreefoldError:
    """Say why PostgreSQL was not installed, and where to get a version that the distribution lacks."""
    if not _is_listed(f"postgresql-{major}"):
        return NotFound(
            f"this system's lists of packages have no PostgreSQL {major}, which the database needs",
            hint="if `apt-get update` works, add PostgreSQL's own repository as root, and repeat this command:\n"
            + ADD_REPOSITORY,
        )
    return ThreefoldError(f"cannot install PostgreSQL {major}: {reason}", hint="correct that, and repeat this command")


def _run(command: str) -> str:
    """Run a shell command of apt without questions. Returns "", or the end of its output if it fails."""
    with tempfile.NamedTemporaryFile("w") as apt_settings:
        apt_settings.write(_APT_SETTINGS)
        apt_settings.flush()
        variables = {"DEBIAN_FRONTEND": "noninteractive", "APT_CONFIG": apt_settings.name, "PATH": SYSTEM_PATH}
        public = {name: value for name, value in os.environ.items() if not name.startswith("THREEFOLD_")}
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            env=public | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            umask=0o022,
            check=False,
        )
    end = " ".join(done.stdout.strip().splitlines()[-_SHOWN_LINES:])
    return (end or f"exit code {done.returncode}") if done.returncode else ""
