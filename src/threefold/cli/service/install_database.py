"""`threefold service install-database`: lets systemd run a recovered PostgreSQL."""

from __future__ import annotations

import pwd
from pathlib import Path
from typing import Final

from rich.markup import escape

from threefold.cli.service.options import InstallDatabaseOptions
from threefold.cli.shared.common import execute
from threefold.host.systemd.database_service import hand_over, port_of, run_by, service_for
from threefold.host.systemd.database_starters import find_starters, rivals
from threefold.host.systemd.sudo import become_root
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.installation import systemd_runs
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.process import Server
from threefold.recover.folder.lasting_place import temporary_parent

_FIRST_LOGIN_UID: Final = 1000  # logind removes the shared memory of such users at their logout (RemoveIPC)


def install_database(given: InstallDatabaseOptions) -> None:
    output, settings, folder = given.output, given.settings, given.data_dir.absolute()
    if command := run_by(settings, folder):
        raise Refused(f"`threefold {command}` runs the PostgreSQL of {folder}", hint="see threefold service install")
    if not given.dry_run:
        if not systemd_runs():
            raise Refused("systemd does not run on this machine", hint="--dry-run shows the unit")
        become_root()
    server, starters = _server(given, folder), find_starters()
    if parent := temporary_parent(folder):
        output.warn(f"{folder} is in {parent}, which the system can empty: production needs a lasting folder")
    for each in rivals(starters, folder, port_of(folder)):
        output.warn(f"{each} also starts on port {each.port} at boot. To prevent that:  {each.retire_command}")
    if server.account.uid >= _FIRST_LOGIN_UID and (user := server.account.name) != "nobody":
        output.warn(f"a logout of {user} can remove PostgreSQL's shared memory; run:  loginctl enable-linger {user}")
    service = service_for(server, settings, starters)
    name, text = service.unit, service.text
    if given.dry_run:
        shown = f"[bold]# {service.file}[/]\n{escape(text)}" if text else f"{name} already has this folder."
        lines = [shown, "Nothing was changed."]
    else:
        output.note(f"handing PostgreSQL over to {name}")
        execute(hand_over(server, settings, SystemClock(), output.note, keep_config=given.keep_config), output)
        lines = [f"systemd runs the PostgreSQL of {escape(str(folder))} as {name}, also after a reboot."]
    output.result({"unit": name, "text": text, "dry_run": given.dry_run}, *lines)


def _server(given: InstallDatabaseOptions, folder: Path) -> Server:
    """The folder's server, as the user that owns the folder. Raises BadInput, NotFound."""
    try:
        major, is_complete = major_of(folder), (folder / "global" / "pg_control").exists()
        if major is None or not is_complete:
            hint = "name the folder of `recover --into`; if that was interrupted, run it again first"
            raise BadInput(f"{folder} is not a complete PostgreSQL data folder", hint=hint)
        owner = pwd.getpwuid(folder.stat().st_uid).pw_name
    except OSError as error:
        raise BadInput(f"cannot read {folder}: {error.strerror}", hint="run this as root") from None
    except KeyError:
        owner = "root"
    if owner == "root":
        raise BadInput(f"{folder} does not belong to PostgreSQL's user", hint=f"chown -R postgres: {folder}")
    configured = given.settings.recovery.binaries
    binaries = find_binaries(major, given.settings.path(configured) if configured else None, run_as=owner)
    return Server(binaries, folder, int(port_of(folder)), run_as=owner, from_files=True)
