"""Connects a folder of `init --from-stores` to its database, so that the user edits no file.

Until `up` has logged in for the first time, the folder has a mark. While it does, `recover` points [system] dsn at the
server that it has started, and `up --admin` gives the role the folder's new password. A folder that was made only for a
look must not disturb a living site, so `up` refuses a primary that a DRaaS server still protects.
A folder of `init --after-attack` has the same mark.

An older folder gets another mark from `recover`. The recovered role has the password of the folder that protected the
database at the recovered moment, which can be another folder. So `up --admin` renews the password there too.
"""

from __future__ import annotations

import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import owner_of, replace_file
from threefold.kernel.errors import BadInput
from threefold.postgres.server.pid_file import PidFile, read_pid_file
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.toml_tables import off_paths, with_key, with_value

ROLE_PASSWORD: Final = "THREEFOLD_ROLE_PASSWORD"  # noqa: S105 - the variable with the role's old password
MARK_TEXT: Final = "`threefold init --from-stores` made this folder. The first `threefold up` deletes this file.\n"
_RECOVERED: Final = "`threefold recover` has pointed [system] dsn at the recovered server.\n"
AFTER_ATTACK_TEXT: Final = (
    "`threefold init --after-attack` made this folder. The first `threefold up` deletes this file.\n"
)
_ANY_ADDRESS: Final = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "localhost": "127.0.0.1", "::": "::1"}  # noqa: S104


def is_new(settings: Settings) -> bool:
    """Whether `init --from-stores` made the folder, and `up` has not logged in to its database yet."""
    return (settings.folder / local_files.FROM_STORES).exists()


def is_recovered(settings: Settings) -> bool:
    """Whether the dsn of such a folder names a server that was recovered with it."""
    with suppress(OSError):
        return _RECOVERED in (settings.folder / local_files.FROM_STORES).read_text()
    return False


def follows_attack(settings: Settings) -> bool:
    """Whether `init --after-attack` made the folder, and its role may still have the stolen password."""
    with suppress(OSError):
        return AFTER_ATTACK_TEXT in (settings.folder / local_files.FROM_STORES).read_text()
    return False


def mark_recovered(settings: Settings) -> None:
    """Tell the next `up` in an older folder that a server was recovered with it."""
    with suppress(OSError):
        (settings.folder / local_files.RECOVERED).touch()


def may_lack_password(settings: Settings) -> bool:
    """Whether a server was recovered with an older folder, and `up` has not logged in to it yet."""
    return (settings.folder / local_files.RECOVERED).exists()


def has_own_database(settings: Settings) -> bool:
    """Decide whether the settings name the folder's own database.

    Returns False while the dsn of a folder made from the stores still names the old primary. That site may be alive.
    """
    return not is_new(settings) or is_recovered(settings)


def has_source(settings: Settings, config: Path) -> bool:
    """Decide whether the database is a managed one's copy, also while [source] waits for its secrets."""
    with suppress(OSError, ValueError):
        return settings.source is not None or ("source",) in off_paths(config.read_text(encoding="utf-8"))
    return False


def remove_mark(settings: Settings) -> None:
    for mark in (local_files.FROM_STORES, local_files.RECOVERED):
        with suppress(OSError):
            (settings.folder / mark).unlink()


def point_at_recovered(settings: Settings, config: Path, data_dir: Path) -> str:
    """Make the settings name the server that runs in ``data_dir``, and return its dsn. "": nothing was changed."""
    if not is_new(settings):
        return ""
    try:
        server = read_pid_file(data_dir)
        host = local_address(server)
        port = str(int(server.port))
        dsn = change_dsn(config, "system", _at(settings.system.dsn, host, port))
        if settings.crm is not None:
            change_dsn(config, "crm", _at(settings.crm.dsn, host, port))
        if settings.records.dsn:
            change_dsn(config, "records", _at(settings.records.dsn, host, port))
        (settings.folder / local_files.FROM_STORES).write_text(MARK_TEXT + _RECOVERED)
    except (OSError, ValueError, BadInput):
        return ""  # the recovery has succeeded all the same, and its output says to change the dsn
    return dsn


def local_address(server: PidFile) -> str:
    """Return the address, or else the socket's folder, at which this machine reaches a running server."""
    return _ANY_ADDRESS.get(server.listen_address, server.listen_address) or server.socket_folder


def replace_switch(settings: Settings, config: Path, number: int, site: str) -> None:
    """Let the recovered server take the place of the ``site`` that the switch ``number`` has made active.

    `init --from-stores` does that for the switches that it finds. After a later one, `up` would otherwise wait for the
    lost primary of that switch. Raises BadInput.
    """
    if number <= settings.system.after_switch:
        return
    own, other = settings.sites()
    text = with_key(config.read_text(encoding="utf-8"), "system", "after_switch", number)
    text = with_key(text, "system", "site", site)
    if other.name == site:
        section = "" if "recovery" in tomllib.loads(text) else "\n[recovery]\n"
        text = with_key(text + section, "recovery", "site", own.name)
    replace_settings(config, text)


def at_server_of(dsn: str, other: str) -> str:
    """Return the login of ``dsn`` at the server that ``other`` names."""
    login = {name: value for name, value in conninfo_to_dict(dsn).items() if name in {"user", "dbname"}}
    return make_conninfo(other, **login)


def _at(dsn: str, host: str, port: str) -> str:
    return at_server_of(dsn, make_conninfo("", host=host, port=port))


def change_dsn(config: Path, section: str, dsn: str) -> str:
    """Write a dsn into the settings file, and return it. Raises BadInput."""
    replace_settings(config, with_value(config.read_text(encoding="utf-8"), section, "dsn", dsn))
    return dsn


def replace_settings(config: Path, text: str) -> None:
    """Replace the settings file atomically, with its owner and mode. Raises BadInput."""
    file = config.resolve()
    try:
        replace_file(file, text, mode=file.stat().st_mode, owner=owner_of(file), requires_owner=False)
    except OSError as error:
        raise BadInput(f"cannot write {file}: {error.strerror}", hint="run the command as its owner") from None
