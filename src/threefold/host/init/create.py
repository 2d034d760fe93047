"""`threefold init`: creates a folder with the settings, the keys and the disks of three storage servers.

The folder is built under a temporary name and then renamed, so it is either complete or absent. Secrets are generated
on this machine, and only their owner can read them.
"""

from __future__ import annotations

import asyncio
import glob
import os
import secrets
import shlex
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.host.init.ports import localhost_problem, port_problem
from threefold.host.init.unattended_choices import Unattended
from threefold.kernel import local_files
from threefold.kernel.crypto import keyfile, wrapped_keys
from threefold.kernel.crypto.hardening import keep_out_of_dumps
from threefold.kernel.crypto.keys import Keyring, new_master
from threefold.kernel.crypto.wrapped_keys import ALPHABET, GROUP_CHARACTERS, GROUPS, Passphrase
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.postgres.binaries import find_binaries
from threefold.postgres.known_build import require_known_programs
from threefold.settings.home import CRM_USER, REPLICATION_USER
from threefold.storage.server.server_process import create_bucket

STORES: Final = ("S1", "S2", "S3")
BUCKET: Final = "threefold"
_FOLDER_MODES: Final = {
    local_files.KEYS: 0o700,
    local_files.SECRETS: 0o700,
    local_files.STORAGE: 0o700,
    local_files.RUN: 0o755,
    local_files.LOGS: 0o755,
}
_MIN_PASSPHRASE: Final = 12
_CRM_PORT: Final = 8080
_FIRST_USER_PORT: Final = 1024
_LAST_PORT: Final = 65535

_TOML = """\
# Threefold: what is protected, in which stores, and with which key.
# Every key is described in docs/reference/configuration.md.

[system]
name = "crm"                      # names the log in the stores
dsn = "host=127.0.0.1 port={primary_port} user={user} dbname=postgres"
password = "file:secrets/threefold.password"
site = "this-machine"             # where the primary is
data_dir = "primary"
durability = "sync"               # a save waits until it is on two of the three stores
max_lag = "1s"                    # only for durability = "async"
log_between_copies = false        # any moment of the last week can be recovered; before that, only the kept copies
{max_wait}
[keys]
master = "file:keys/master.key"   # without it, and without the passphrase, nothing can be recovered
wrapped = "file:keys/master.wrapped"

# Three storage servers on this machine, for a first trial. In production, use three providers: the loss of one disk or
# one provider must never affect more than one of the three stores.
{stores}
[recovery]
site = "recovery"                 # where the database is recovered
standby = "{standby}"                  # "warm": kept restored and ready
data_dir = "recovered"
listen = "127.0.0.1:{recovery_port}"

[failover]
policy = "{policy}"                # "automatic": the recovery site takes over by itself; "manual": it only reports

[crm]                             # the CRM of Threefold; any other CRM on PostgreSQL needs no such section
listen = "127.0.0.1:{crm_port}"
public_url = "http://localhost:{crm_port}"   # passkeys are bound to this host name
# The addresses of both sites. The CRM uses the one that accepts writes. While none does, it reads from the other one.
dsn = "host=127.0.0.1,127.0.0.1 port={primary_port},{recovery_port} user={crm_user} dbname={crm_user}"
password = "file:secrets/crm.password"
site = "this-machine"
records_url = "http://127.0.0.1:{records_port}"   # `threefold records serve`, which takes back a wrong change
records_token = "file:secrets/records.token"

[plan]                            # the disaster plan and the incidents, also while the database is gone
listen = "127.0.0.1:{plan_port}"         # `threefold plan link` prints the link; telephones need an address with TLS

[console]
listen = "127.0.0.1:{console_port}"         # `threefold console --link` prints the links
{alerts}"""
_STORE_TOML = """
[[store]]
name = "{name}"
url = "s3://{bucket}"
endpoint = "http://127.0.0.1:{port}"
access_key_id = "file:secrets/{name}.key"
secret_access_key = "file:secrets/{name}.secret"
provider = "own-{name}"               # failure domain: who runs the store
region = "this-machine"           # and where it is
"""


@dataclass(frozen=True, slots=True)
class Ports:
    """The ports of the servers of one folder."""

    primary: int
    stores: tuple[int, int, int]
    crm: int
    recovery: int
    records: int
    plan: int
    console: int


@dataclass(frozen=True, slots=True)
class CreatedHome:
    """The result of `create_home`."""

    folder: Path
    ports: Ports
    passphrase: str  # shown once and not stored; only the wrapped key is


def create_home(
    folder: Path,
    *,
    passphrase: str | None = None,
    ports: Ports | None = None,
    standby: str = "cold",
    policy: str = "confirm",
    unattended: Unattended | None = None,
) -> CreatedHome:
    """Create the folder. ``standby`` and ``policy`` are the settings in [recovery] and [failover].

    Raises Refused if the folder is not empty, BadInput if the passphrase is too short.
    """
    passphrase = checked_passphrase(passphrase)
    refuse_unless_new(folder)
    folder = folder.resolve()
    ports = ports or default_ports()
    with building(folder, passphrase) as draft:
        _fill(draft, ports, standby, policy, unattended or Unattended())
    return CreatedHome(folder, ports, passphrase)


def refuse_unless_new(folder: Path) -> None:
    """Check that a new system can be created in ``folder``. Raises Refused if it exists and is not empty."""
    if folder.exists() and (not folder.is_dir() or set(folder.iterdir()) - _drafts(folder, folder)):
        made = (folder / local_files.SETTINGS).is_file()
        start = f"to start what it holds: threefold up {shlex.quote(str(folder))}; otherwise " if made else ""
        raise Refused(f"{folder} is not empty", hint=f"{start}name a new folder; nothing was changed")


def refuse_unknown_programs() -> None:
    """Raise UnknownVersion if `threefold up` would create the database with an unsupported build of PostgreSQL."""
    with suppress(NotFound):  # they can be installed before `up`
        asyncio.run(require_known_programs(find_binaries()))


@contextmanager
def building(folder: Path, passphrase: str | None) -> Iterator[Path]:
    """A temporary folder, which becomes ``folder`` unless the block raises. Raises BadInput.

    With a passphrase, it has new keys.
    A folder that cannot be replaced, such as a container's volume, gets the content instead, with the settings last.
    """
    stays = folder.is_dir() and (folder.is_mount() or not os.access(folder.parent, os.W_OK))
    place = folder if stays else folder.parent
    try:
        place.mkdir(parents=True, exist_ok=True)
        _remove_abandoned(_drafts(folder, place))
        draft = Path(tempfile.mkdtemp(prefix=_draft_prefix(folder), dir=place))
        lock = os.open(draft, os.O_RDONLY)
    except OSError as error:
        raise BadInput(
            f"cannot create a folder in {place}: {(error.strerror or 'unknown reason').lower()}",
            hint="choose a place where you may write: threefold init DIR",
        ) from None
    try:
        with suppress(OSError):  # a file system without locks
            try_lock(lock)
        for name, mode in _FOLDER_MODES.items():
            (draft / name).mkdir(mode=mode)
        if passphrase is not None:
            _write_keys(draft, passphrase)
        yield draft
        if stays:
            for entry in sorted(draft.iterdir(), key=lambda each: each.name == local_files.SETTINGS):
                entry.rename(folder / entry.name)
            draft.rmdir()
            return
        # Others may enter the folder itself: PostgreSQL runs as a different user and has to reach its data folder.
        draft.chmod(0o755)
        if folder.exists():
            if any(folder.iterdir()):
                raise BadInput(f"something has written into {folder} meanwhile", hint="empty it, or name another")
            folder.rmdir()
        draft.rename(folder)
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise
    finally:
        os.close(lock)


def _draft_prefix(folder: Path) -> str:
    return f".{folder.name}{local_files.DRAFT_SUFFIX}-"


def _drafts(folder: Path, place: Path) -> set[Path]:
    return set(place.glob(f"{glob.escape(_draft_prefix(folder.resolve()))}*"))


def _remove_abandoned(drafts: set[Path]) -> None:
    """Delete the drafts of killed commands, because they have keys. A running command has locked its own."""
    for draft in drafts:
        with suppress(OSError), ExitStack() as stack:
            descriptor = os.open(draft, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            if try_lock(descriptor):
                shutil.rmtree(draft)


def _write_keys(folder: Path, passphrase: str) -> None:
    keep_out_of_dumps()
    keyring = Keyring(new_master(secrets.token_bytes))
    write_secret(folder / local_files.MASTER_KEY, keyfile.encode(keyring).strip())
    wrapped = wrapped_keys.wrap(keyring, Passphrase(passphrase), salt=secrets.token_bytes(wrapped_keys.SALT_BYTES))
    write_secret(folder / local_files.WRAPPED_KEY, wrapped.decode())


def create_store(folder: Path, name: str) -> None:
    """The bucket and the access key of a storage server that `threefold up` runs."""
    create_bucket(folder / local_files.STORAGE / name, BUCKET)
    write_secret(folder / local_files.secret_file(f"{name}.key"), f"{name}{secrets.token_hex(8)}")
    write_secret(folder / local_files.secret_file(f"{name}.secret"), secrets.token_urlsafe(32))


def _fill(folder: Path, ports: Ports, standby: str, policy: str, unattended: Unattended) -> None:
    for name, secret in unattended.secrets().items():
        write_secret(folder / local_files.SECRETS / name, secret)
    for user in ("postgres", REPLICATION_USER, CRM_USER):
        write_secret(folder / local_files.secret_file(f"{user}.password"), secrets.token_urlsafe(24))
    write_secret(folder / local_files.RECORDS_TOKEN, secrets.token_urlsafe(32))
    for name in STORES:
        create_store(folder, name)
    stores = "".join(
        _STORE_TOML.format(name=name, bucket=BUCKET, port=port) for name, port in zip(STORES, ports.stores, strict=True)
    )
    (folder / local_files.SETTINGS).write_text(
        _TOML.format(
            primary_port=ports.primary,
            user=REPLICATION_USER,
            crm_user=CRM_USER,
            crm_port=ports.crm,
            recovery_port=ports.recovery,
            records_port=ports.records,
            plan_port=ports.plan,
            console_port=ports.console,
            standby=standby,
            policy=policy,
            max_wait=unattended.system_line(),
            alerts=unattended.alerts_table(),
            stores=stores.lstrip(),
        )
    )


def write_secret(path: Path, text: str) -> None:
    path.touch(mode=0o600)
    path.write_text(f"{text}\n")


def checked_passphrase(passphrase: str | None) -> str:
    """The given passphrase, or a new one. Raises BadInput if it is too short."""
    if passphrase is None:
        return new_passphrase()
    check_passphrase(passphrase)
    return passphrase


def check_passphrase(passphrase: str) -> None:
    """Check that a passphrase is long enough. Raises BadInput."""
    if len(passphrase) < _MIN_PASSPHRASE:
        raise BadInput(
            f"the passphrase has {len(passphrase)} characters, at least {_MIN_PASSPHRASE} are needed",
            hint="omit it to have a strong one generated",
        )


def new_passphrase() -> str:
    """Generate six groups of five characters: 148 bits, and easy to read out over the telephone."""
    groups = ("".join(secrets.choice(ALPHABET) for _ in range(GROUP_CHARACTERS)) for _ in range(GROUPS))
    return "-".join(groups)


def default_ports() -> Ports:
    """The usual ports, or the next free ones."""
    crm = _free_from(_CRM_PORT)
    console = _free_from(max(8085, crm + 1))
    records = _free_from(max(8090, console + 1))
    return Ports(
        _free_from(5440),
        (_free_from(9101), _free_from(9201), _free_from(9301)),
        crm,
        _free_from(5540),
        records,
        _free_from(max(8095, records + 1)),
        console,
    )


def ports_with(crm: int) -> Ports:
    """The given port for the CRM, and the next free ports for the other servers.

    So several folders can run at the same time. Raises BadInput if the port cannot be used.
    """
    problem = port_problem("127.0.0.1", crm) or localhost_problem(crm)
    if problem:
        raise BadInput(f"port {crm} {problem}", hint=f"choose another: --port {_suggested(crm)}")
    if crm < _FIRST_USER_PORT:  # PostgreSQL never runs as root, so it could not listen on the ports that follow
        return replace(default_ports(), crm=crm)
    found: list[int] = []
    for _ in range(8):
        port = _free_from(max([crm, *found]) + 1)
        if port > _LAST_PORT:
            raise BadInput(f"there are no eight free ports above {crm}", hint=f"choose a lower one: --port {_CRM_PORT}")
        found.append(port)
    primary, first, second, third, recovery, records, plan, console = found
    return Ports(primary, (first, second, third), crm, recovery, records, plan, console)


def store_ports(first: int | None) -> tuple[int, ...]:
    """Ports for three storage servers: the usual ones, or ``first`` and the next free ones. Raises BadInput."""
    if first is None:
        return default_ports().stores
    if problem := port_problem("127.0.0.1", first):
        raise BadInput(f"port {first} {problem}", hint=f"choose another: --port {_suggested(first)}")
    second = _free_from(first + 1)
    if (third := _free_from(second + 1)) > _LAST_PORT:
        raise BadInput(f"there are no two free ports above {first}", hint="choose a lower one: --port 9101")
    return first, second, third


def _suggested(port: int) -> int:
    """A free port near the given one."""
    return _free_from(port if _FIRST_USER_PORT <= port < _LAST_PORT - 100 else _CRM_PORT)


def random_ports() -> Ports:
    """Random free ports, for a temporary folder."""
    primary, first, second, third, crm, recovery, records, plan, console = free_ports(9)
    return Ports(primary, (first, second, third), crm, recovery, records, plan, console)


def free_ports(count: int) -> list[int]:
    """TCP ports that no program listens on now, and that the kernel gives to no other socket for a minute.

    A closed connection holds each port that long (TIME_WAIT). A server can still bind to it, with SO_REUSEADDR.
    """
    return [_reserved_port() for _ in range(count)]


def _reserved_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # the side that closes first keeps the state
        return int(server.getsockname()[1])


def _free_from(port: int) -> int:
    """The first free port from ``port`` on; above `_LAST_PORT` if there is none."""
    while port <= _LAST_PORT and (port_problem("127.0.0.1", port) or localhost_problem(port)):
        port += 1
    return port
