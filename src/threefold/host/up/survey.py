"""Checks everything that `threefold up` needs: ports, folders, files, programs, and servers left by an earlier run.

Nothing is started or written. One pass finds all obstacles, so that one error can name them all.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from threefold.host.init.ports import localhost_problem, port_problem
from threefold.host.process_table import Role, roles_under_up, warm_standby_folder
from threefold.host.up.preflight import Listener, Obstacle, port_obstacles, running_obstacle
from threefold.host.up.shutdown import RunningServer as Running
from threefold.host.up.shutdown import servers
from threefold.kernel import local_files
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.process import Server
from threefold.settings.home import Home

_CALLED = {"primary": "PostgreSQL", "crm": "the CRM", "records": "the records service", "plan": "the plan's server"}


def standby_folder(home: Home) -> Path | None:
    """Data folder of the warm standby; None if `up` runs none."""
    return warm_standby_folder(home.settings) if Role.STANDBY in roles_under_up(home) else None


def obstacles(home: Home, *, new_store: str | None = None, stores_only: bool = False) -> list[Obstacle]:
    """All reasons why `threefold up` cannot start; empty if it can."""
    running = servers(home.folder, standby_folder(home))
    return [
        *running_obstacle(shlex.quote(str(home.folder)), [str(each) for each in running]),
        *port_obstacles(list(_listeners(home, running))),
        *_folders(home, new_store),
        *_files(home, stores_only=stores_only),
        *(_database(home) if home.owns_primary else ()),
    ]


def _listeners(home: Home, running: list[Running]) -> Iterator[Listener]:
    """All servers and their addresses. Servers that already run get no port problem: they are reported separately."""
    names = {each.name for each in running}
    names |= {"records", "plan"} if "console" in names else set()
    settings = home.settings
    roles = roles_under_up(home)
    addresses = [
        (store.name, home.address(store), f"endpoint of [[store]] {store.name}") for store in home.local_stores
    ]
    if home.owns_primary:
        addresses.append(("primary", f"127.0.0.1:{home.primary_port}", "port in [system] dsn"))
    if Role.STANDBY in roles:
        addresses.append(("standby's PostgreSQL", settings.recovery.listen, "listen in [recovery]"))
    if settings.crm and Role.CRM in roles:
        addresses.append(("crm", settings.crm.listen, "listen and public_url in [crm]"))
    if Role.RECORDS in roles:
        addresses.append(("records", settings.records_listen, "records_url in [crm]"))
    if Role.PLAN in roles:
        addresses.append(("plan", settings.plan.listen, "listen in [plan]"))
    for name, address, setting in addresses:
        host, _, port = address.rpartition(":")
        problem = "" if name in names else port_problem(host, int(port) if port.isdecimal() else 0)
        if name == "crm" and settings.crm is not None and not problem and name not in names:
            shown = urlsplit(settings.crm.public_url)
            problem = localhost_problem(int(port)) if shown.hostname == "localhost" and host == "127.0.0.1" else ""
        yield Listener(_CALLED.get(name, name), address, setting, problem)


def _folders(home: Home, new_store: str | None) -> Iterator[Obstacle]:
    needed = [home.folder / name for name in (local_files.RUN, local_files.LOGS)]
    needed += [
        home.storage(store.name)
        for store in home.local_stores
        if store.name != new_store and home.has_storage(store.name)
    ]
    needed += (
        [home.settings.path(home.settings.crm.erasures).parent] if home.settings.crm and home.settings.runs_crm else []
    )
    for folder in needed:
        # A missing folder will be created, so the nearest existing parent has to be writable.
        place = next(each for each in (folder, *folder.parents) if os.path.lexists(each))
        if not place.is_dir() or not os.access(place, os.W_OK | os.X_OK):
            yield Obstacle(
                f"{place} cannot be written", f"check the owner and the permissions: ls -ld {_quoted(place)}"
            )


def _files(home: Home, *, stores_only: bool) -> Iterator[Obstacle]:
    """The stores need no key, and hold its copies. So only a new log needs the wrapped key, as in a trial."""
    settings = home.settings
    references: list[str | None] = [each for store in settings.store for each in store.references.values()]
    references += [settings.system.password, settings.crm.password if settings.crm and settings.runs_crm else None]
    references.append(settings.records_token if Role.RECORDS in roles_under_up(home) else None)
    if home.owns_primary:
        references += [local_files.reference(local_files.POSTGRES_PASSWORD), settings.keys.wrapped]
    if not stores_only and not any(os.environ.get(name) for name in ("THREEFOLD_PASSPHRASE", "THREEFOLD_SHARE_FILES")):
        references.append(settings.keys.master)
    for reference in dict.fromkeys(filter(None, references)):
        try:
            settings.secret_bytes(reference)
        except ThreefoldError as error:
            lost_key = reference == settings.keys.master and home.lacks_key_file and not home.owns_primary
            yield Obstacle(error.message, _key_hint(home) if lost_key else error.hint, isinstance(error, Refused))


def _key_hint(home: Home) -> str:
    first = f"while `threefold up {_quoted(home.folder)} --stores-only` runs, " if home.local_stores else ""
    return f"{first}restore it with the passphrase: {home.key_export}"


def _database(home: Home) -> Iterator[Obstacle]:
    """Check the data folder, the programs for its version, and whether PostgreSQL's user can reach the folder."""
    configured = home.settings.recovery.binaries
    try:
        if home.primary.is_symlink() or home.primary.exists():
            from threefold.host.up.lost_primary import check_primary_folder  # noqa: PLC0415 - a slow import

            check_primary_folder(home.primary)
        major = major_of(home.primary)
        programs = find_binaries(major, home.settings.path(configured) if configured else None)
        closed = Server(programs, home.primary, home.primary_port).why_unreachable()
    except ThreefoldError as error:
        yield Obstacle(error.message, error.hint, decide=isinstance(error, Refused))
    else:
        if closed:
            yield Obstacle(f"PostgreSQL's user cannot reach {home.primary}", closed)


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))
