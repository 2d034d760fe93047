"""The ways in which a recovered folder is started without Threefold.

Patroni's ways follow its version 4.1 (`postgresql/config.py`, `postgresql/bootstrap.py`, and `recover` in `ha.py`).
"""

from __future__ import annotations

import re
import subprocess

from tests.support.processes import until
from tests.system.differential.generator import LIMITS
from tests.system.differential.history import Way
from tests.system.differential.postgres import Postgres, Wrong, working_in
from tests.system.differential.site import setting_line

# PostgreSQL derives io_max_concurrency from the limits.
PATRONI_SETTINGS = frozenset({*LIMITS, "io_max_concurrency", "cluster_name", "hot_standby", "wal_log_hints"})
_IN_CONTROL_FILE = {
    "max_prepared_transactions": "max_prepared_xacts",
    "max_locks_per_transaction": "max_locks_per_xact",
}
_RECOVERY_PARAMETER = re.compile(
    r"^\s*(archive_cleanup_command|primary_(conninfo|slot_name)|promote_trigger_file|restore_command"
    r"|recovery_(end_command|min_apply_delay|target\w*))\s*=.*\n?",
    re.MULTILINE,
)
_NO_TARGET = {f"recovery_target{kind}": "" for kind in ("", "_name", "_time", "_xid", "_lsn")}


async def start(server: Postgres, way: Way) -> None:
    """Returns when the server accepts writes. Raises Wrong."""
    if way is Way.PG_CTL:
        await server.pg_ctl("start", "-o", f"-p {server.port}")
        await require_primary(server)
    elif way is Way.SERVICE:
        await require_primary(server, spawn(server))
    else:
        await _patroni(server, way)


def spawn(server: Postgres, *options: str) -> subprocess.Popen[str]:
    with server.log.open("a") as log:
        return server.spawn("postgres", "-D", server.data, "-p", str(server.port), *options, output=log)


async def outcome(server: Postgres, process: subprocess.Popen[str] | None, *, promote: bool = False) -> str:
    """Waits until the server is a primary, has paused its replay, or has ended."""
    role = ""

    async def decided() -> bool:
        nonlocal role, promote
        running = process.poll() is None if process else working_in(server.data)
        role = await server.role() if running else "ended"
        if promote and role in {"standby", "paused"}:
            promote = False
            await server.pg_ctl("promote", "-W")
            return False
        return role in {"primary", "paused", "ended"}

    await until(decided, "end of the replay", output=server.log_tail)
    return role


async def require_primary(server: Postgres, process: subprocess.Popen[str] | None = None) -> None:
    if (role := await outcome(server, process)) != "primary":
        raise Wrong(f"the server has {role}:{server.log_tail()}")


async def _patroni(server: Postgres, way: Way) -> None:
    """Patroni starts an existing folder as a standby, promotes it, and starts it again if it ends.

    After its custom bootstrap it starts the folder once, without the signal files unless it is told to keep them.
    """
    if way is Way.PATRONI:
        await server.run("/usr/bin/touch", server.data / "standby.signal")
    elif way is Way.PATRONI_BOOTSTRAP:
        for name in ("standby.signal", "recovery.signal"):
            (server.data / name).unlink(missing_ok=True)
    if way is not Way.PATRONI_KEEPING:
        auto_conf = server.data / "postgresql.auto.conf"
        auto_conf.write_text(_RECOVERY_PARAMETER.sub("", auto_conf.read_text()))
    await server.run("/bin/cp", server.data / "postgresql.conf", server.data / "postgresql.base.conf")
    settings = {"hba_file": server.data / "pg_hba.conf", "ident_file": server.data / "pg_ident.conf"}
    if way is Way.PATRONI:
        settings |= {**_NO_TARGET, "recovery_target_timeline": "latest"}
    lines = "".join(setting_line(name, value) for name, value in settings.items())
    (server.data / "postgresql.conf").write_text(f"include 'postgresql.base.conf'\n{lines}")
    options, tried = await _command_line(server, way), None
    while options != tried:
        role = await outcome(server, spawn(server, *options), promote=way is Way.PATRONI)
        if role == "primary":
            return
        tried = options
        if way is Way.PATRONI and role == "ended":
            options = await _command_line(server, way)
    raise Wrong(f"the server has {role}:{server.log_tail()}")


async def _command_line(server: Postgres, way: Way) -> list[str]:
    """Each limit is the higher one of Patroni's configuration and of the control file."""
    control = await server.run("pg_controldata", server.data)
    needed = dict(re.findall(r"^(\w+) setting: +(\d+)$", control, re.MULTILINE))
    settings = {
        **{name: max(value, int(needed[_IN_CONTROL_FILE.get(name, name)])) for name, value in LIMITS.items()},
        "config-file": server.data / "postgresql.conf",
        "listen_addresses": "127.0.0.1",
        "cluster_name": "crm",
        "wal_level": "replica",
        "wal_log_hints": "on",
        "hot_standby": "off" if way is Way.PATRONI_KEEPING else "on",
    }
    return [f"--{name}={value}" for name, value in settings.items()]
