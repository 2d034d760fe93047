"""Finds the reasons why `threefold up` cannot start: ports, folders, files, programs, and servers of an earlier run.

Nothing is started or written. One pass finds all obstacles, so that one error can name them all.
"""

from __future__ import annotations

import os
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from threefold.host.init.ports import localhost_problem, port_problem
from threefold.host.process_table import ProcessRole, roles_under_up, warm_standby_folder
from threefold.host.up.shutdown import RunningServer, servers
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.process import Server
from threefold.settings.home import Home

_CALLED = {"primary": "PostgreSQL", "crm": "the CRM", "records": "the records service", "plan": "the plan's server"}


@dataclass(frozen=True, slots=True)
class Listener:
    """A server that `threefold up` starts. ``problem``: why it cannot listen, such as "is in use by nginx"."""

    name: str
    address: str
    setting: str
    problem: str = ""


@dataclass(frozen=True, slots=True)
class StartObstacle:
    """A reason not to start. ``decide``: starting could disturb a running program or lose data, so the user decides."""

    text: str
    hint: str
    decide: bool = False


def port_obstacles(listeners: Sequence[Listener]) -> list[StartObstacle]:
    """One obstacle for each port that two servers share, and for each port that is unavailable."""
    sharing: defaultdict[str, list[Listener]] = defaultdict(list)
    for each in listeners:
        sharing[each.address].append(each)
    found = [
        StartObstacle(
            f"{' and '.join(each.name for each in several)} have the same address, {address}",
            f"change one of them in threefold.toml: {', '.join(each.setting for each in several)}",
        )
        for address, several in sharing.items()
        if len(several) > 1
    ]
    return found + [
        StartObstacle(
            f"port {each.address.rpartition(':')[2]}, where {each.name} has to listen, {each.problem}",
            f"stop that program, or change {each.setting} in threefold.toml",
            decide=each.problem.startswith("is in use"),
        )
        for each in listeners
        if each.problem
    ]


def running_obstacle(folder: str, running: Iterable[str]) -> list[StartObstacle]:
    """Return the obstacle to a start if servers of ``folder`` still run; otherwise an empty list.

    ``running`` names the servers left by an earlier `threefold up` that was killed, such as "S1 (process 812)".
    """
    names = ", ".join(running)
    if not names:
        return []
    return [StartObstacle(f"servers of {folder} are already running: {names}", f"threefold down {folder}", decide=True)]


def refusal(obstacles: Sequence[StartObstacle]) -> ThreefoldError | None:
    """All obstacles in one error; None if there are none."""
    if not obstacles:
        return None
    kind = Refused if any(each.decide for each in obstacles) else BadInput
    if len(obstacles) == 1:
        return kind(obstacles[0].text, hint=obstacles[0].hint)
    lines = [f"\n  {number}. {each.text}" for number, each in enumerate(obstacles, 1)]
    hints = [f"\n  {number}. {each.hint}" for number, each in enumerate(obstacles, 1)]
    return kind(f"nothing was started, for {len(obstacles)} reasons:{''.join(lines)}", hint="".join(hints))


def standby_folder(home: Home) -> Path | None:
    """Data folder of the warm standby; None if `up` runs none."""
    return warm_standby_folder(home.settings) if ProcessRole.STANDBY in roles_under_up(home) else None


def obstacles(home: Home, *, new_store: str | None = None, stores_only: bool = False) -> list[StartObstacle]:
    """All reasons why `threefold up` cannot start; empty if it can."""
    running = servers(home.folder, standby_folder(home))
    return [
        *running_obstacle(shlex.quote(str(home.folder)), [str(each) for each in running]),
        *port_obstacles(list(_listeners(home, running))),
        *_folders(home, new_store),
        *_files(home, stores_only=stores_only),
        *(_database(home) if home.owns_primary else ()),
    ]


def _listeners(home: Home, running: list[RunningServer]) -> Iterator[Listener]:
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
    if ProcessRole.STANDBY in roles:
        addresses.append(("standby's PostgreSQL", settings.recovery.listen, "listen in [recovery]"))
    if settings.crm and ProcessRole.CRM in roles:
        addresses.append(("crm", settings.crm.listen, "listen and public_url in [crm]"))
    if ProcessRole.RECORDS in roles:
        addresses.append(("records", settings.records_listen, "records_url in [crm]"))
    if ProcessRole.PLAN in roles:
        addresses.append(("plan", settings.plan.listen, "listen in [plan]"))
    for name, address, setting in addresses:
        host, _, port = address.rpartition(":")
        problem = "" if name in names else port_problem(host, int(port) if port.isdecimal() else 0)
        if name == "crm" and settings.crm is not None and not problem and name not in names:
            shown = urlsplit(settings.crm.public_url)
            problem = localhost_problem(int(port)) if shown.hostname == "localhost" and host == "127.0.0.1" else ""
        yield Listener(_CALLED.get(name, name), address, setting, problem)


def _folders(home: Home, new_store: str | None) -> Iterator[StartObstacle]:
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
            yield StartObstacle(
                f"{place} cannot be written", f"check the owner and the permissions: ls -ld {_quoted(place)}"
            )


def _files(home: Home, *, stores_only: bool) -> Iterator[StartObstacle]:
    """The stores need no key, and hold its copies. So only a new log needs the wrapped key, as in a trial."""
    settings = home.settings
    references: list[str | None] = [each for store in settings.store for each in store.references.values()]
    references += [settings.system.password, settings.crm.password if settings.crm and settings.runs_crm else None]
    references.append(settings.records_token if ProcessRole.RECORDS in roles_under_up(home) else None)
    if home.owns_primary:
        references += [local_files.reference(local_files.POSTGRES_PASSWORD), settings.keys.wrapped]
    if not stores_only and not any(os.environ.get(name) for name in ("THREEFOLD_PASSPHRASE", "THREEFOLD_SHARE_FILES")):
        references.append(settings.keys.master)
    for reference in dict.fromkeys(filter(None, references)):
        try:
            settings.secret_bytes(reference)
        except ThreefoldError as error:
            lost_key = reference == settings.keys.master and home.lacks_key_file and not home.owns_primary
            yield StartObstacle(error.message, _key_hint(home) if lost_key else error.hint, isinstance(error, Refused))


def _key_hint(home: Home) -> str:
    first = f"while `threefold up {_quoted(home.folder)} --stores-only` runs, " if home.local_stores else ""
    return f"{first}restore it with the passphrase: {home.key_export}"


def _database(home: Home) -> Iterator[StartObstacle]:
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
        yield StartObstacle(error.message, error.hint, decide=isinstance(error, Refused))
    else:
        if closed:
            yield StartObstacle(f"PostgreSQL's user cannot reach {home.primary}", closed)


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))
