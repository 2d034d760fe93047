"""A real IMAP server (Dovecot) for tests, on free ports of 127.0.0.1. Each user name has its own mailbox."""

from __future__ import annotations

import grp
import os
import pwd
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from uuid import uuid4

import pytest
from imapclient import IMAPClient

from tests.support.monitoring.receivers import tls_context
from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.waiting import Polls, TimedOut
from threefold_crm.mail_in.mailbox import Mailbox

PASSWORD = "imap-secret"
# No process changes its user or its root folder, so an ordinary user can run this.
_SETTINGS = """
base_dir = {home}/run
state_dir = {home}/state
log_path = {home}/dovecot.log
protocols = imap
listen = 127.0.0.1
default_internal_user = {user}
default_internal_group = {group}
default_login_user = {user}
first_valid_uid = 1
mail_location = maildir:{home}/mail/%u
mail_fsync = never
auth_failure_delay = 0
ssl_cert = <{home}/certificate.pem
ssl_key = <{home}/certificate.pem
passdb {{
  mechanisms = plain
  driver = static
  args = password={password} nodelay=y
}}
userdb {{
  driver = static
  args = uid={user} gid={group} home={home}/mail/%u
}}
service anvil {{
  chroot =
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
service imap-login {{
  chroot =
  service_count = 0
  inet_listener imap {{
    port = {port}
  }}
  inet_listener imaps {{
    port = {tls_port}
  }}
}}
"""
_OAUTH = """
auth_mechanisms = plain xoauth2
passdb {{
  mechanisms = xoauth2
  driver = oauth2
  args = {home}/oauth.conf
  default_fields = nodelay=y
}}
"""
_INTROSPECTION = "introspection_url = {}\nintrospection_mode = post\nactive_attribute = active\nactive_value = true\n"


@dataclass
class ImapServer:
    home: Path
    port: int  # also for STARTTLS
    tls_port: int

    @property
    def ca_file(self) -> Path:
        return self.home / "certificate.pem"

    def new_mailbox(self, interval_s: float = 0.1) -> Mailbox:
        return Mailbox("127.0.0.1", self.port, "none", None, uuid4().hex, lambda: PASSWORD, "INBOX", interval_s)

    def settings(self, user: str) -> str:
        """The keys of [crm.mail] for the mailbox of this user, except the address."""
        (self.home / "password").write_text(PASSWORD)
        (self.home / "password").chmod(0o600)
        return (
            f'imap_server = "127.0.0.1:{self.port}"\nimap_tls = "none"\nimap_user = "{user}"\n'
            f'imap_password = "file:{self.home}/password"\nimap_interval = "1s"\n'
        )

    @contextmanager
    def client(self, user: str) -> Iterator[IMAPClient]:
        with IMAPClient("127.0.0.1", self.port, ssl=False, timeout=60) as client:
            client.login(user, PASSWORD)
            yield client

    def add(self, user: str, *messages: bytes, flags: Sequence[str] = (), at: datetime | None = None) -> None:
        with self.client(user) as client:
            for each in messages:
                client.append("INBOX", each, flags, at)


@contextmanager
def imap_server(token_url: str = "") -> Iterator[ImapServer]:
    """Skips the test if Dovecot 2.3 is not installed. Version 2.4 has other settings.

    ``token_url``: where it checks OAuth tokens.
    """
    program = shutil.which("dovecot", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if program is None or not subprocess.check_output([program, "--version"]).startswith(b"2.3"):
        pytest.skip("Dovecot 2.3 not found; install dovecot-imapd")
    account = pwd.getpwnam("nobody") if os.geteuid() == 0 else pwd.getpwuid(os.geteuid())
    server = ImapServer(folder("tf-imap-"), free_port(), free_port())
    tls_context(server.ca_file)  # writes a certificate and its key
    names = {"user": account.pw_name, "group": grp.getgrgid(account.pw_gid).gr_name, "password": PASSWORD}
    (server.home / "oauth.conf").write_text(_INTROSPECTION.format(token_url))
    settings = _SETTINGS + _OAUTH if token_url else _SETTINGS
    (server.home / "dovecot.conf").write_text(settings.format(**names, **vars(server)))
    switch = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []} if os.geteuid() == 0 else {}
    for path in (server.home, *server.home.iterdir()) if switch else ():
        os.chown(path, account.pw_uid, account.pw_gid)
    command = [program, "-F", "-c", server.home / "dovecot.conf"]
    process = subprocess.Popen(command, cwd="/", start_new_session=True, **switch)
    try:
        _wait_for_greeting(server, process)
        yield server
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        shutil.rmtree(server.home, ignore_errors=True)


def _wait_for_greeting(server: ImapServer, process: subprocess.Popen[bytes]) -> None:
    for _ in Polls("greeting of Dovecot", output=(server.home / "dovecot.log").read_text, raises=TimedOut):
        with suppress(OSError), socket.create_connection(("127.0.0.1", server.port), timeout=5) as connection:
            if connection.recv(100).startswith(b"* OK"):
                return
        assert process.poll() is None, "Dovecot has ended"
