"""The hosts, the firewall and the stores that a how-to describes, in network namespaces.

The page has the tables ``| host | address | site |`` and ``| from | to | port |``, and its settings in the first TOML
block; a page without stores has the stores and keys of `TWO_SITES`. Settings and commands are used as written, with
three changes: absolute paths lead into the folder of the host, host names become addresses, and an SFTP store gets its
real user and host key. Such a store is OpenSSH with threefold-sftp, and a bucket is `threefold storage serve` with TLS.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg

from tests.support.docs.pages import blocks, code_in, commands, table_rows
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, folder
from tests.support.processes import Failed, Process, TimedOut, until
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.system.scenarios.netns import entered
from tests.system.scenarios.network import Network
from tests.system.scenarios.testbed import PORT, TIMEOUT_FACTOR, free_shared_memory
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

TWO_SITES = "docs/howto/set-up-two-sites.md"
_STORE_SECRET = "the-secret-of-each-store"
_TIMEOUT_S = 90 * TIMEOUT_FACTOR


def _host_rows(page: str) -> list[list[str]]:
    own = list(table_rows(page, "host", "address", "site"))
    stores = [row for row in table_rows(TWO_SITES, "host", "address", "site") if row[-1].startswith("a store")]
    return own + [row for row in stores if row not in own]


def _settings_of(page: str) -> str:
    own, shared = first_block(page, "toml"), first_block(TWO_SITES, "toml")
    return own if "[[store]]" in own else own + shared[shared.index("[keys]") :]


def hosts_of(page: str) -> dict[str, str]:
    """The address of each host. One that has a name on the page gets an unused address."""
    rows = enumerate(_host_rows(page), 1)
    return {code_in(host)[0]: at if at.startswith("10.") else f"10.200.0.{number}" for number, (host, at, *_) in rows}


def firewall_of(page: str, *, without: str = "") -> list[tuple[str, str, int]]:
    """The permitted connections. ``without``: omits the rows with this purpose."""
    rows = [row for row in table_rows(page, "from", "to", "port") if row[-1] != without]
    return [(a, b, int(port)) for here, there, port, *_ in rows for a in code_in(here) for b in code_in(there)]


def first_block(page: str, language: str) -> str:
    return next(block.text for block in blocks(page) if block.language == language)


class PageTestbed:
    """Created by `page_testbed`. ``commands``: those of the page that have not run yet."""

    def __init__(self, page: str, home: Path, net: Network) -> None:
        self.page, self.home, self.net = page, home, net
        self.addresses = hosts_of(page)
        self.commands = [command.text for command in commands(page)]
        self.settings = tomllib.loads(_settings_of(page))
        self.authority, self.certificate, self.private_key = _certificates(home, list(self.addresses.values()))
        self.policy = "confirm"
        self._processes: list[Process] = []
        self._sftp_servers: dict[str, SftpServer] = {}
        self._stack = ExitStack()
        for host in self.addresses:
            (home / host).mkdir()

    def hosts_at(self, site: str) -> list[str]:
        return [code_in(row[0])[0] for row in _host_rows(self.page) if site in row[2].split(" or ")]

    def path(self, host: str, path: str) -> Path:
        return self.home / host / path.lstrip("/")

    def write(self, host: str, path: str, text: str, mode: int = 0o644) -> None:
        file = self.path(host, path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(mode)
        file.write_text(text)

    def write_settings(self, host: str) -> None:
        text = _settings_of(self.page).replace('"confirm"', f'"{self.policy}"')
        for store in self.settings["store"]:
            if server := self._sftp_servers.get(store["name"]):
                text = text.replace(store["url"], f"{server.url}/crm").replace(store["host_key"], server.host_key)
        self.write(host, "/etc/threefold/crm.toml", self.localize(host, text))

    def write_secrets(self, host: str, *passwords: str) -> None:
        """Writes the stores' keys, and `PASSWORD` for each of these references, into the files of the settings."""
        secrets = dict.fromkeys(passwords, PASSWORD)
        for store in self.settings["store"]:
            if server := self._sftp_servers.get(store["name"]):
                secrets[store["private_key"]] = server.key_file.read_text()
            else:
                secrets |= {store["access_key_id"]: store["name"], store["secret_access_key"]: _STORE_SECRET}
        for reference, secret in secrets.items():
            self.write(host, reference.replace("file:", "/etc/threefold/"), secret, 0o600)

    def localize(self, host: str, text: str) -> str:
        """Adapts the paths and host names in a text of the page."""
        for name, address, *_ in _host_rows(self.page):
            text = text.replace(address, self.addresses[code_in(name)[0]])
        return re.sub(r"(?<![\w/])/(?=(etc|var|srv)/)", f"{self.home / host}/", text)

    def next_command(self, beginning: str) -> str:
        assert self.commands[0].startswith(beginning), f"adapt the test: {self.page} continues with {self.commands[0]}"
        return self.commands.pop(0)

    def start_python(self, host: str, arguments: Sequence[str | Path], **environment: str) -> Process:
        environment |= {
            "THREEFOLD_SYSTEMS_DIR": str(self.path(host, "/etc/threefold")),
            "SSL_CERT_FILE": str(self.authority),
            "NO_PROXY": "*",
            "no_proxy": "*",
        }
        log = self.home / f"{len(self._processes):03}-{host}.log"
        with chdir(self.home / host):
            self._processes.append(Process(arguments, log, environment, prepare=self.net.namespaces[host].join))
        return self._processes[-1]

    def start(self, host: str, command: str, **environment: str) -> Process:
        """Starts a command on a host, in the host's folder."""
        program, *words = shlex.split(self.localize(host, command), comments=True)
        other = ["-c", "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])", program]
        return self.start_python(host, [*(["-m", program] if program == "threefold" else other), *words], **environment)

    async def run(self, host: str, command: str, *, code: int | None = 0, **environment: str) -> str:
        """Runs a command that must end with ``code`` (None: with any). Returns its output."""
        process = self.start(host, command, **environment)
        await self.until(lambda: process.code is not None, f"end of `{command}`")
        assert code in {None, process.code}, f"`{command}` ended with {process.code}:\n{process.output}"
        return process.output

    async def start_stores(self) -> None:
        """Starts each store on the host of its name."""
        for store in self.settings["store"]:
            if store["url"].startswith("sftp:"):
                self._start_sftp_server(store["name"])
            else:
                await self._start_bucket(store)

    def _start_sftp_server(self, name: str) -> None:
        server = openssh(host=self.addresses[name], port=22, folder=self.path(name, "disk"), keeps=True)
        with self.net.namespaces[name].inside():
            self._sftp_servers[name] = self._stack.enter_context(server)

    async def _start_bucket(self, store: dict[str, str]) -> None:
        name, port = store["name"], urlsplit(store["endpoint"]).port or 443
        listen = f"{self.addresses[name]}:{port}"
        command = (
            f"threefold storage serve --data disk --listen {listen} --bucket {urlsplit(store['url']).netloc} "
            f"--tls-cert ../{self.certificate.name} --tls-key ../{self.private_key.name} --min-free {2**26}"
        )
        server = self.start(name, command, **{ENV_KEY: name, ENV_SECRET: _STORE_SECRET})
        await server.wait_for_output(listen, _TIMEOUT_S)

    def lose(self, *hosts: str) -> None:
        """Disconnects the hosts at the same moment, kills their processes and empties their disks."""
        self.net.links(hosts, self.addresses, cut=True)
        for host in hosts:
            self._kill(host)
            shutil.rmtree(self.home / host)
            (self.home / host).mkdir()

    async def sql(self, host: str, query: str) -> list[tuple[Any, ...]]:
        """Runs a query as the superuser, on the host itself."""
        return await asyncio.to_thread(self._sql, host, query)

    def _sql(self, host: str, query: str) -> list[tuple[Any, ...]]:
        dsn = f"host={self.addresses[host]} port={PORT} user={SUPERUSER} password={PASSWORD} dbname=postgres"
        with entered(self.net.namespaces[host].name), psycopg.connect(dsn, autocommit=True) as connection:
            cursor = connection.execute(query.encode())
            return cursor.fetchall() if cursor.description else []

    async def until(self, done: Callable[[], bool | Awaitable[bool]], what: str) -> None:
        try:
            await until(done, what, _TIMEOUT_S, raises=TimedOut)
        except Failed as failed:
            shown = [each for each in self._processes[:-1] if each.code is None] + self._processes[-1:]
            output = "\n".join(f"--- {each.name}\n{each.output[-2000:]}" for each in shown)
            raise type(failed)(f"{failed}\n{output}\nblocked by the firewall: {self.net.blocked()}") from None

    def close(self) -> None:
        self._stack.close()
        for host in self.addresses:
            self._kill(host)

    def _kill(self, host: str) -> None:
        self.net.namespaces[host].kill()
        for pid_file in (self.home / host).rglob("postmaster.pid"):
            free_shared_memory(pid_file)


@contextmanager
def page_testbed(page: str) -> Iterator[PageTestbed]:
    """The hosts of a page behind its firewall, without processes."""
    home = folder("tf-page-")
    try:
        with Network(hosts_of(page)) as net:
            net.allow_only(firewall_of(page))
            testbed = PageTestbed(page, home, net)
            try:
                yield testbed
            finally:
                testbed.close()
    finally:
        if not os.environ.get("TF_KEEP"):
            shutil.rmtree(home, ignore_errors=True)


def _certificates(home: Path, addresses: list[str]) -> tuple[Path, Path, Path]:
    """Creates an authority's certificate, a certificate for all addresses, and its private key."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    names = ",".join(f"IP:{address}" for address in addresses)
    extensions = f"-addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    for options in (
        "-subj /CN=authority -out ca.pem -keyout ca.key -addext keyUsage=keyCertSign",
        f"-subj /CN=server -out server.crt -keyout server.key -CA ca.pem -CAkey ca.key {extensions}",
    ):
        subprocess.run(f"{new} {options}".split(), cwd=home, check=True, capture_output=True)
    return home / "ca.pem", home / "server.crt", home / "server.key"
