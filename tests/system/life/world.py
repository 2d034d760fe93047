"""Holds everything of one life: the stores, the sites, the model, and the faults that were found."""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.waiting import HANG_S, Failed, delay_thread
from tests.system.life.application import Application, Commit
from tests.system.life.desk import Desk
from tests.system.life.history import History, Moment
from tests.system.life.machine import DISK, RESULT, Command, Machine
from tests.system.life.situation import Situation
from tests.system.life.software import RELEASED, Software
from tests.system.life.steps import SFTP_STORE, Step

MAX_WAIT_S = 5
UP = f"up {DISK}/dr"
_DESK_NUMBER = 254  # the last address of the network; sites count up from 2
_PREFIX = "t/shop/"
_PASSPHRASE = "the passphrase of the test of a whole life"


@dataclass(frozen=True)
class Fault:
    """``check`` names the broken rule. Shrinking keeps a shorter life only if it breaks the same one."""

    check: str
    text: str


class Stores:
    """Storage servers on a machine that no disaster reaches."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._servers: dict[str, Command] = {}
        self.valid_keys = ["life"]  # a server accepts those that are valid at its start
        self.sftp: dict[str, SftpServer] = {}
        self._closing = ExitStack()

    def add_sftp(self) -> None:
        """Makes one store an OpenSSH server in the stores' network."""
        server = openssh(host=self.machine.address, port=22, folder=self.machine.disk / SFTP_STORE)
        with self.machine.network():
            self.sftp[SFTP_STORE] = self._closing.enter_context(server)
        self.stop(SFTP_STORE)

    def access(self, name: str) -> tuple[str, str, str]:
        """Returns the value of --store, and those of the variables for the key and the secret."""
        if server := self.sftp.get(name):
            return f"{server.url}/t?host_key={server.host_key.split()[1]}", server.key_file.read_text(), ""
        return f"s3://shop-dr/t?endpoint=http://{self.address(name)}&allow_http=true", self.key, self.secret

    def close(self) -> None:
        self._closing.close()
        self.machine.power_off()

    @property
    def key(self) -> str:
        return self.valid_keys[-1]

    @property
    def secret(self) -> str:
        return _secret_of(self.key)

    def address(self, name: str) -> str:
        return f"{self.machine.address}:{9000 + int(name[1:])}"

    def start(self, name: str, options: str = "", module: str = "threefold") -> None:
        if name in self.sftp:
            with self.machine.network():
                self.sftp[name].start()
            return
        credentials = self.machine.disk / f"{name}.keys"
        credentials.touch(0o600)
        credentials.write_text("".join(f"{key} {_secret_of(key)}\n" for key in self.valid_keys))
        words = f"storage serve --data {name} --listen {self.address(name)} --bucket shop-dr --allow-http"
        self._servers[name] = server = self.machine.threefold(f"{words} --credentials {name}.keys {options}", module)
        if not server.prints(RESULT):
            raise server.failure()

    def stop(self, name: str) -> None:
        if name in self.sftp:
            self.sftp[name].stop()
            return
        self._servers[name].process.terminate()
        self._servers[name].code()

    def keys(self, name: str) -> set[str]:
        """Lists the keys of a store's objects, without the system's prefix."""
        if name in self.sftp:
            root = self.machine.disk / name / _PREFIX
            files = (str(each.relative_to(root)) for each in root.rglob("*") if each.is_file())
            return {each for each in files if not each.startswith(".")}
        with self._client(name) as client:
            pages = client.get_paginator("list_objects_v2").paginate(Bucket="shop-dr")
            return {each["Key"].removeprefix(_PREFIX) for page in pages for each in page.get("Contents", ())}

    def delete(self, name: str, keys: list[str]) -> None:
        if name in self.sftp:
            for key in keys:
                (self.machine.disk / name / _PREFIX / key).unlink(missing_ok=True)
            return
        with self._client(name) as client:
            for key in keys:
                client.delete_object(Bucket="shop-dr", Key=_PREFIX + key)

    @contextmanager
    def _client(self, name: str) -> Iterator[Any]:
        """Opens a client that connects from the calling thread, which alone is in the stores' network."""
        session = boto3.Session(self.key, self.secret, region_name="us-east-1")
        client = session.client("s3", endpoint_url=f"http://{self.address(name)}", config=Config(proxies={}))
        with self.machine.network(), closing(client):
            yield client


def _secret_of(key: str) -> str:
    return f"secret-of-{key}-0123456789"


class Site:
    """A machine with the application. At a boot, it starts PostgreSQL, unless an agent does, and its ``services``."""

    def __init__(self, machine: Machine, database: str) -> None:
        self.machine = machine
        self.name = machine.name
        self.threefold = machine.threefold
        self.application = Application(machine, database)
        self.settings = machine.disk / "dr/threefold.toml"
        self.services = [UP]
        self.started: list[Command] = []
        self.recovery = ""  # the command that has recovered it
        self.image: History | None = None
        self.protected = False  # `status` has said so, and nothing has failed since
        self.informed = False  # it is replaced, and has had the time to read that
        self.unstored: list[Commit] = []  # the stores cannot have these
        self.forbidden: list[Commit] = []  # these must never return

    @property
    def history(self) -> History:
        return self.application.history

    @property
    def has_agent(self) -> bool:
        """Whether `threefold standby` starts PostgreSQL here, as after a switch."""
        return any(each.startswith("standby") for each in self.services)

    def boot(self, *, connected: bool = True) -> None:
        self.machine.power_on(connected=connected)
        if not self.has_agent:
            self.machine.start_postgres()
        self.start_services()

    def start_services(self) -> None:
        self.started = [self.threefold(each) for each in self.services]

    def restart_up(self) -> None:
        self.stop_up()
        self.start_up()

    def stop_up(self) -> None:
        self.protected = False
        self.threefold(f"down {DISK}/dr").result()

    def start_up(self) -> None:
        self.start_services()
        if not self.started[0].prints(RESULT):
            raise self.started[0].failure()

    def power_off(self) -> None:
        self.protected = False
        self.application.disconnect()
        self.machine.power_off()

    def status(self) -> dict[str, Any]:
        command = self.threefold("status")
        command.code()
        return command.last("result") or command.last("error")

    def until_status(self, what: str, holds: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Asks less often as time passes, because `status` takes a third of a second of processor time."""
        began = time.monotonic()
        while not holds(status := self.status()):
            waited_s = time.monotonic() - began
            if waited_s > HANG_S:
                raise Failed(f"no {what} at {self.name} within {HANG_S} s: {status.get('reasons', status)}")
            delay_thread(3 + waited_s / 5)
        return status

    def configure(self, section: str, **values: str | int | list[str]) -> None:
        """Sets keys in the settings file."""
        text = self.settings.read_text()
        if f"\n[{section}]" not in f"\n{text}":
            text += f"\n[{section}]\n"
        start, end = re.search(rf"(?ms)^\[{re.escape(section)}\].*?\n(.*?)(?=^\[|\Z)", text).span(1)
        kept = [line for line in text[start:end].splitlines(keepends=True) if line.split(" ")[0] not in values]
        lines = [f"{key} = {value!r}\n" for key, value in values.items()]
        self.settings.write_text("".join([text[:start], *lines, *kept, text[end:]]))


class World:
    """``margin_s`` is the time beyond ``max_wait`` in which production must save."""

    def __init__(self, home: Path, software: Software, steps: list[Step], margin_s: float) -> None:
        self.empty_database = software.empty_database(steps)
        # A database of the application's own makes each recovery slower.
        self.database = "shop" if any(step.verb == "copy_database" for step in steps) else "postgres"
        self.home = home
        self.software = software
        self.margin_s = margin_s
        self.situation = Situation()
        self.sites: dict[str, Site] = {}
        self.pins: dict[str, Moment] = {}
        self.moments: list[Moment] = []
        self.faults: list[Fault] = []
        self.commit_numbers = itertools.count(1)
        self.undecided = False  # the stores may have two histories between which no person has chosen
        self.known_findings: set[str] = set()  # the ids of the reasons in `status` before the present change
        self.lacks_packs = False  # all stores have lost packs of moments that no prune has deleted yet
        self.longest_wait_s = 0.0
        self.recoveries = 0
        (home / "logs").mkdir()
        self.stores = Stores(Machine("stores", home, software, 1))
        self.desk: Desk | None = None
        if any(step.verb == "connect_desk" for step in steps):
            self.desk = Desk(Machine("desk", home, software, _DESK_NUMBER, self.stores.machine))

    @property
    def production(self) -> Site:
        return self.sites[self.situation.production]

    @property
    def latest(self) -> Moment:
        return Moment(self.production.history, len(self.production.history.points))

    def site(self, name: str) -> Site:
        """Returns a site. A new one has an empty disk, and is off."""
        if name not in self.sites:
            machine = Machine(name, self.home, self.software, len(self.sites) + 2, self.stores.machine)
            if self.situation.released:
                machine.commit = RELEASED
            self.sites[name] = Site(machine, self.database)
        return self.sites[name]

    def init(self, site: Site, options: str) -> None:
        """Runs `threefold init` with the stores and the passphrase of the recovery sheet."""
        variables = {"THREEFOLD_PASSPHRASE": _PASSPHRASE}
        for number, name in enumerate(self.situation.stores, 1):
            url, key, secret = self.stores.access(name)
            options += f" --store {url}"
            variables |= {f"S{number}_KEY": key, f"S{number}_SECRET": secret}
        site.threefold(f"init {DISK}/dr {options}", **variables).result()

    def expire_moments(self) -> None:
        """Notes that a recovery of any earlier moment may be refused from now on."""
        for moment in self.moments:
            moment.expired = True

    def fault(self, check: str, text: str) -> None:
        self.faults.append(Fault(check, text))

    def close(self) -> None:
        for site in self.sites.values():
            site.power_off()
        if self.desk:
            self.desk.close()
        self.stores.close()
