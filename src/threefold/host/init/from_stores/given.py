"""Reads the values of ``--store`` for `init --from-stores`, and runs a storage server for each one that is a folder.

A folder names neither the bucket nor the prefix, so `located` finds them on the disk.
"""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import os
import re
import secrets
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from threefold.host.init.create import BUCKET, STORES, free_ports
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.store_choice import remote_store
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.parsing import text_file
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.protocols.sigv4 import Signer
from threefold.kernel.store_kinds import option_forms
from threefold.recover.before.find_systems import NAME, has_system, listed, search_store
from threefold.settings.no_credentials import variables_of
from threefold.settings.opened_stores import config_of, config_without_login
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.address import StoreConfig

_MAX_STORES: Final = 4  # during a replacement
_NAME_IN_QUERY: Final = re.compile(r"(?<=[?&])name=([^&]*)&?")
_START_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.05

_TIMEOUT_S: Final = 30.0
_AGAIN: Final = "run the command again, or leave that folder out"


@dataclass(frozen=True, slots=True)
class GivenStore:
    """One value of ``--store``. Its name in ``store`` is provisional, unless it ``is_named`` in the URL.

    ``key_id`` and ``secret`` are None for the machine's own identity, and where ``lacks_key``. For SFTP, ``secret`` is
    the private key or the password.
    """

    store: Store
    is_named: bool = False
    key_id: str | None = field(default=None, repr=False)
    secret: str | None = field(default=None, repr=False)
    lacks_key: bool = False
    key_passphrase: str | None = field(default=None, repr=False)
    as_of: datetime | None = None

    @property
    def name(self) -> str:
        return self.store.name

    @property
    def address(self) -> str:
        store = self.store
        return str(store.folder) if store.folder else " at ".join(filter(None, (store.url, store.endpoint)))

    def config(self, system: str = "") -> StoreConfig:
        return replace(
            config_without_login(self.store, system),
            access_key_id=self.key_id,
            secret_access_key=self.secret,
            key_passphrase=self.key_passphrase,
            as_of=self.as_of,
        )

    def changed(self, **values: object) -> GivenStore:
        return replace(self, store=self.store.model_copy(update=values))


class _AboutStore(Dialogue):
    """Asks about a store by its address, because a name by position may not be its real one."""

    def __init__(self, dialogue: Dialogue, name: str, text: str, *, is_named: bool) -> None:
        endpoint = "".join(f" at {unquote(each)}" for each in re.findall(r"[?&]endpoint=([^&]+)", text))
        self._dialogue, self._name, self._has_endpoint = dialogue, name, bool(endpoint)
        self._heading = f"Store {f'{name}, ' if is_named else ''}{text.partition('?')[0]}{endpoint}"
        self.interactive = dialogue.interactive

    def say(self, text: str) -> None:
        self._dialogue.say(text)

    def ask(self, question: str, *, secret: bool = False) -> str:
        if self._heading:
            self._dialogue.say(self._heading)
            self._heading = ""
        question = question.replace("this machine's identity", "none") if self._has_endpoint else question
        return self._dialogue.ask(f"  {question.removeprefix(f'{self._name}: ')}", secret=secret)


def given_stores(texts: Sequence[str], dialogue: Dialogue) -> list[GivenStore]:
    """Read the stores and their keys. A terminal is asked for what is missing. Raises BadInput."""
    texts = [text.strip() for text in texts] or _asked(dialogue)
    if not 0 < len(texts) <= _MAX_STORES or not all(texts):
        raise BadInput(
            f"--from-stores needs the addresses of two or three stores, not {len(list(filter(None, texts)))}",
            hint="add --store URL for each, as on the recovery sheet",
        )
    named = [match[1] if (match := _NAME_IN_QUERY.search(text)) else "" for text in texts]
    if len(set(filter(None, named))) < len(list(filter(None, named))):
        raise BadInput("two stores have the same name", hint="give each store once")
    unused = iter(_default_names(named))
    ports = free_ports(len(texts))  # for the folders
    return [
        _given(name or next(unused), _NAME_IN_QUERY.sub("", text), dialogue, port, is_named=bool(name))
        for name, text, port in zip(named, texts, ports, strict=True)
    ]


def _asked(dialogue: Dialogue) -> list[str]:
    dialogue.say(f"A store is {option_forms('a folder')}. Two are enough.")
    texts: list[str] = []
    while len(texts) < len(STORES) and (text := dialogue.ask(f"Store {len(texts) + 1} [no further one]")):
        texts.append(text)
    return texts


def _default_names(named: Sequence[str]) -> list[str]:
    """Name the other stores by position. If exactly their number of keys is set, such as S2's and S3's, use those."""
    free = [name for name in (*STORES, "S4") if name not in named]
    with_key = [name for name in free if any(map(os.environ.get, variables_of(name)))]
    return with_key if len(with_key) == named.count("") else free


def _given(name: str, text: str, dialogue: Dialogue, port: int, *, is_named: bool) -> GivenStore:
    chosen = remote_store(name, text, _AboutStore(dialogue, name, text, is_named=is_named), needs_login=False)
    if chosen is None:
        return _disk(name, text, port)
    store = chosen.store
    key_id = _value(store.access_key_id, chosen.secrets)
    secret = _value(store.secret, chosen.secrets)
    passphrase = _value(store.key_passphrase, chosen.secrets)
    if variables := store.kind.identity_variables:
        # A server of another vendor does not know this machine's identity.
        has_identity = store.endpoint is None or not variables.isdisjoint(os.environ)
    else:
        has_identity = False
        secret = secret or None
    lacks_key = secret is None and not has_identity
    return GivenStore(store, is_named, key_id=key_id, secret=secret, lacks_key=lacks_key, key_passphrase=passphrase)


def _value(reference: str | None, files: Mapping[str, str]) -> str | None:
    """Read a secret. ``files``: those that are not in secrets/ yet, by their names."""
    if reference is None:
        return None
    if (file := reference.removeprefix(local_files.SECRET_PREFIX)) in files:
        return files[file]
    kind, _, rest = reference.partition(":")
    if kind == "file":
        return text_file.stripped(text_file.decode(secret_file.read(Path(rest)), reference))
    if not os.environ.get(rest):
        raise BadInput(f"the environment variable {rest} is not set", hint="a value of --store refers to it")
    return text_file.stripped(os.environ[rest])


def _disk(name: str, text: str, port: int) -> GivenStore:
    """A storage server gets its key at its start, so a disk needs none: it gets a new one."""
    folder = Path(text).expanduser().resolve()
    try:
        is_store = (folder / "journal").is_dir()
    except OSError as error:
        raise text_file.cannot_read(folder, error, "run the command as the owner of that folder") from None
    store = Store(name=name, url=f"s3://{BUCKET}", endpoint=f"http://127.0.0.1:{port}", folder=folder)
    return GivenStore(store, False, secrets.token_hex(10), secrets.token_urlsafe(32), lacks_key=not is_store)


def stopped_disks(settings: Settings) -> list[GivenStore]:
    """Return the stores of a folder that are disks, and that no server serves now. Raises BadInput, Refused."""
    found = []
    for store in settings.store:
        if store.folder and not _accepts((store.endpoint or "").removeprefix("http://")):
            config = config_of(settings, store)
            disk = store.model_copy(update={"folder": settings.path(store.folder)})
            found.append(GivenStore(disk, True, config.access_key_id, config.secret_access_key))
    return found


@asynccontextmanager
async def serving_disks(stores: Sequence[GivenStore], clock: Clock) -> AsyncIterator[None]:
    """Run a storage server on each folder until the block ends. Raises BadInput."""
    async with AsyncExitStack() as servers:
        for each in stores:
            if each.store.folder is not None and not each.lacks_key:
                await servers.enter_async_context(_server(each, clock))
        yield


@asynccontextmanager
async def _server(given: GivenStore, clock: Clock) -> AsyncIterator[None]:
    address = (given.store.endpoint or "").removeprefix("http://")
    command = python_command("threefold", "storage", "serve", "--data", given.address, "--listen", address)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("THREEFOLD_")} | {
        "THREEFOLD_STORAGE_ACCESS_KEY_ID": given.key_id or "",
        "THREEFOLD_STORAGE_SECRET_ACCESS_KEY": given.secret or "",
        "THREEFOLD_METRICS_LISTEN": "off",
    }
    with (
        tempfile.TemporaryFile("w+") as log,
        start_child(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as server,
    ):
        try:
            deadline = clock.monotonic() + _START_TIMEOUT_S
            while not _accepts(address):
                if server.poll() is not None or clock.monotonic() > deadline:
                    log.seek(0)
                    raise BadInput(
                        f"cannot serve the store in {given.address}: {' '.join(log.read().split())[-300:]}",
                        hint="if a server runs on that folder, give its URL instead: "
                        f"s3://{BUCKET}?endpoint=http://HOST:PORT",
                    )
                await clock.sleep(_POLL_S)
            yield
        finally:
            server.terminate()


def _accepts(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


async def located(given: GivenStore, name: str | None, clock: Clock) -> GivenStore:
    """Give a served disk the url under which it has the system ``name``, or any system. Raises ThreefoldError."""
    if given.store.folder is None or given.lacks_key or (name and await has_system(given.config(), name) is True):
        return given
    buckets = [f"s3://{each}" for each in await asyncio.to_thread(_buckets, given, clock.now())]
    systems = [
        f"{bucket}/{path}".rpartition("/")[::2]
        for bucket in buckets
        for path in await _paths(given, bucket)
        if path.isprintable() and NAME.fullmatch(path.rpartition("/")[2])
    ]
    systems = [(url, system) for url, system in systems if system == name] or systems
    urls = sorted({url for url, _ in systems})
    if len(urls) > 1:
        raise BadInput(
            f"{given.address} has {listed([f'{system} under {url}' for url, system in systems])}",
            hint="choose one with --name; or run `threefold storage serve` on that folder, and give its URL: "
            f"{urls[0]}?endpoint=http://HOST:PORT",
        )
    return given.changed(url=next(iter(urls or buckets), given.store.url))


async def _paths(given: GivenStore, bucket: str) -> list[str]:
    """List the paths of a bucket's systems. Raises Unavailable if the search was incomplete, and has found none."""
    found = await search_store(replace(given.config(), url=bucket))
    if found.trouble and not found.paths:
        raise Unavailable(f"cannot search {given.address}: {found.trouble.reason}", hint=_AGAIN)
    return found.paths


def _buckets(given: GivenStore, now: datetime) -> list[str]:
    """Ask the server that `serving_disks` has started on this machine. Raises Unavailable."""
    host = (given.store.endpoint or "").removeprefix("http://")
    signer = Signer(host, "us-east-1", given.key_id or "", given.secret or "")
    try:
        with closing(http.client.HTTPConnection(host, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/", headers=signer.sign("GET", "/", "", {}, hashlib.sha256().hexdigest(), now))
            response = connection.getresponse()
            if response.status == http.client.OK:
                return re.findall(r"<Name>([^<]+)</Name>", response.read().decode())
            reason = f"its server answered {response.status}"
    except (OSError, http.client.HTTPException) as error:
        reason = str(error)
    raise Unavailable(f"cannot list the buckets in {given.address}: {reason}", hint=_AGAIN)
