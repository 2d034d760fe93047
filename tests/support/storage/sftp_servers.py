"""Real SFTP servers for tests, on loopback: Debian's OpenSSH and ProFTPD.

They change no account of the machine. OpenSSH admits the user who runs the tests. For a password or a chroot, it runs
in a mount namespace with a user of its own, which needs root.
"""

from __future__ import annotations

import getpass
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import asyncssh
import psutil

from tests.support.ports import free_port
from tests.support.processes import has_ended
from tests.support.storage import sftp_filter
from tests.support.storage.products import Missing
from tests.support.waiting import Polls, TimedOut
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.sftp import sftp_program

_OWN_UID = 61234


@cache
def can_mount() -> bool:
    command = ["unshare", "--mount", "true"]
    return os.geteuid() == 0 and subprocess.run(command, capture_output=True, check=False).returncode == 0


def system_program(name: str) -> str:
    if path := shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin"):
        return path
    raise Missing(f"{name} is not installed")


def _write_key(path: Path, kind: str = "ssh-ed25519") -> str:
    """Returns the key as ``host_key`` names it."""
    key = asyncssh.generate_private_key(kind)
    path.touch(0o600)
    key.write_private_key(path, "openssh" if kind == "ssh-ed25519" else "pkcs1-pem")
    key.write_public_key(f"{path}.pub")
    return f"{kind} {key.get_fingerprint()}"


class SftpServer:
    """``url`` leads to the local ``folder``, which has no marker. ``wrapper`` is a command that runs the server."""

    def __init__(
        self,
        home: Path,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        folder: Path | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        self.home = home
        self.host = host
        self.port = port or free_port()
        self.folder = folder or home / "data"
        self.folder.mkdir(parents=True, exist_ok=True)
        self.user = getpass.getuser()
        self.password: str | None = None
        self.key_file = home / "key"
        _write_key(self.key_file)
        self.host_key = _write_key(home / "host")
        self.second_host_key = _write_key(home / "second-host", "ecdsa-sha2-nistp256")
        self.process: subprocess.Popen[bytes] | None = None
        self._path = str(self.folder)
        self._command = list(wrapper)

    @property
    def url(self) -> str:
        return f"sftp://{self.user}@{self.host}:{self.port}{self._path}"

    @property
    def log(self) -> str:
        return (self.home / "log").read_text()

    @property
    def config(self) -> StoreConfig:
        return self.marked("store")

    def unmarked(self, name: str) -> StoreConfig:
        secret = self.password or self.key_file.read_text()
        return StoreConfig("S1", f"{self.url}/{name}", secret_access_key=secret, host_key=self.host_key)

    def marked(self, name: str = "") -> StoreConfig:
        """A store in ``folder / name``, or in a new folder."""
        name = name or uuid.uuid4().hex
        own = self.folder / name / ".threefold"
        if not own.parent.exists():
            own.mkdir(parents=True)
            (own / "marker").touch()
            for path in (own.parent, own):
                os.chown(path, self.folder.stat().st_uid, -1)
        return self.unmarked(name)

    def via(self, config: StoreConfig, *, host: str = "", port: int = 0) -> StoreConfig:
        """The same store through a proxy or a shaped line."""
        address = f"@{host or self.host}:{port or self.port}"
        return replace(config, url=config.url.replace(f"@{self.host}:{self.port}", address))

    def admits_sftp_by_hand(self, host: str) -> bool:
        """Whether OpenSSH's own client logs in at this address of the server."""
        options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "IdentityAgent=none"]
        command = [system_program("sftp"), "-b", "-", "-F", "/dev/null", "-i", str(self.key_file), "-P", str(self.port)]
        command += [*(f"-o{each}" for each in options), f"{self.user}@{host}"]
        return subprocess.run(command, input=b"pwd", capture_output=True, check=False).returncode == 0

    def fault(self, pattern: str, *action: str) -> None:
        """Needs ``filtered=True``, like `requests`; see sftp_filter.py."""
        (self.home / "next-fault").write_text("\n".join([pattern, *action]))
        (self.home / "next-fault").replace(self.home / "fault")

    def requests(self, pattern: str) -> list[str]:
        return [line for line in (self.home / "requests").read_text().splitlines() if re.match(pattern, line)]

    def start(self) -> None:
        (self.home / "pid").unlink(missing_ok=True)
        with (self.home / "log").open("ab") as log:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        for _ in Polls("the start of the SFTP server", raises=TimedOut):
            assert self.process.poll() is None, self.log
            if (self.home / "pid").exists():
                return

    def processes(self) -> list[psutil.Process]:
        if self.process is None:
            return []
        with suppress(psutil.NoSuchProcess):
            listener = psutil.Process(self.process.pid)
            return [listener, *listener.children(recursive=True)]
        return []

    def signal(self, number: int) -> list[psutil.Process]:
        """Signals the listener and all sessions."""
        processes = self.processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return processes

    def kill(self) -> None:
        self.signal(signal.SIGSTOP)  # so that no session starts unseen
        killed = self.signal(signal.SIGKILL)
        for _ in Polls("the end of the SFTP server"):
            if all(map(has_ended, killed)):
                break
        if self.process:
            self.process.wait()
        self.process = None

    stop = kill

    def allow_only(self, public_key: str) -> None:
        """Replaces the key of a server that keeps, as `threefold-sftp install --key` does."""
        authorized = self.home / "authorized_keys"
        authorized.write_text(re.sub(r"ssh-ed25519 .*", public_key.strip(), authorized.read_text()))

    def change_host_key(self) -> None:
        self.kill()
        self.host_key = _write_key(self.home / "host")
        self.start()

    def _add_user(self) -> str:
        """Returns the hash of the password."""
        self.user = "backup-user"
        self.home.chmod(0o755)
        os.chown(self.folder, _OWN_UID, _OWN_UID)
        command = [system_program("openssl"), "passwd", "-6", "-stdin"]
        return subprocess.check_output(command, input=self.password or uuid.uuid4().hex, text=True).strip()


class _OpenSsh(SftpServer):
    def __init__(
        self,
        home: Path,
        *,
        chroot: bool = False,
        password: bool = False,
        interactive: bool = False,
        deny: str = "",
        filtered: bool = False,
        keeps: bool = False,
        python: str = sys.executable,
        settings: str = "",
        **place: Any,
    ) -> None:
        sshd = system_program("sshd")
        super().__init__(home, **place)
        self.password = f"pässword {uuid.uuid4().hex}" if password or interactive else None
        if chroot or self.password:
            self._use_namespace()
        elif os.geteuid() == 0:
            Path("/run/sshd").mkdir(0o755, exist_ok=True)  # sshd's empty folder, which its service would create
        subsystem = f"internal-sftp -d {'/' if chroot else self._path} {f'-P {deny}' if deny else ''}"
        if filtered:
            if not Path(sftp_filter.SERVER).exists():
                raise Missing(f"{sftp_filter.SERVER} is not installed")
            subsystem = f"{sys.executable} -IS {sftp_filter.__file__} {home}"
            self.fault("")
        if keeps:
            program = shutil.copy(sftp_program.__file__, home / "threefold-sftp")
            command = shlex.join([python, "-IS", str(program), "serve", "--keep", "14d", "--folder", self._path])
            authorized = home / "authorized_keys"
            authorized.write_text(f'restrict,command="{command}" {Path(f"{self.key_file}.pub").read_text()}')
            settings += f"\nAuthorizedKeysFile {authorized}"
        (home / "sshd_config").write_text(f"""{settings}
            ListenAddress {self.host}:{self.port}
            HostKey {home}/host
            HostKey {home}/second-host
            PidFile {home}/pid
            AllowUsers {self.user}
            AuthorizedKeysFile {self.key_file}.pub
            StrictModes no
            DisableForwarding yes
            PasswordAuthentication {"yes" if password else "no"}
            KbdInteractiveAuthentication {"yes" if interactive else "no"}
            UsePAM {"yes" if interactive else "no"}
            ChrootDirectory {"/run/jail" if chroot else "none"}
            Subsystem sftp {subsystem}
            SetEnv HOME={home}
        """)
        self._path = "/data" if chroot else self._path
        self._command += [sshd, "-D", "-e", "-f", str(home / "sshd_config")]

    def _use_namespace(self) -> None:
        if not can_mount():
            raise Missing("needs root, to give the SFTP server a user of its own")
        digest = self._add_user()
        account = f"{self.user}:x:{_OWN_UID}:{_OWN_UID}::/:/bin/sh\n"
        (self.home / "passwd").write_text(Path("/etc/passwd").read_text() + account)
        (self.home / "shadow").write_text(f"{self.user}:{digest}:20000::::::\n")
        (self.home / "pam").write_text(
            "auth required pam_unix.so nodelay\naccount required pam_permit.so\nsession required pam_permit.so\n"
        )
        self._path = "/run/jail/data"
        script = f"""
            mount -t tmpfs -o mode=755 tmpfs /run
            mkdir -p /run/sshd {self._path}
            mount --bind {self.folder} {self._path}
            mount --bind {self.home}/passwd /etc/passwd
            mount --bind {self.home}/shadow /etc/shadow
            mount --bind {self.home}/pam /etc/pam.d/sshd
            cp {self.key_file}.pub /run/authorized_keys
            exec "$@" -o AuthorizedKeysFile=/run/authorized_keys
        """
        self._command += ["unshare", "--mount", "sh", "-ec", script, "sh"]


class _ProFtpd(SftpServer):
    def __init__(self, home: Path) -> None:
        program = system_program("proftpd")
        if not Path("/usr/lib/proftpd/mod_sftp.so").exists():
            raise Missing("ProFTPD's mod_sftp is not installed")
        if os.geteuid():
            raise Missing("needs root, to give the SFTP server a user of its own")
        super().__init__(home)
        self.password = uuid.uuid4().hex
        self.host_key = self.second_host_key
        self._path = ""
        digest = self._add_user()
        (home / "users").touch(0o600)
        (home / "users").write_text(f"{self.user}:{digest}:{_OWN_UID}:{_OWN_UID}::{self.folder}:/bin/sh\n")
        (home / "proftpd.conf").write_text(f"""
            ModulePath /usr/lib/proftpd
            LoadModule mod_sftp.c
            DefaultAddress {self.host}
            SocketBindTight on
            Port {self.port}
            UseIPv6 off
            UseReverseDNS off
            PidFile {home}/pid
            ScoreboardFile {home}/scoreboard
            ControlsEngine off
            DelayTable none
            WtmpLog off
            TransferLog none
            AuthOrder mod_auth_file.c
            AuthUserFile {home}/users
            DefaultRoot ~
            AllowOverwrite on
            SFTPEngine on
            SFTPHostKey {home}/second-host
        """)
        self._command = [program, "--nodaemon", "--config", str(home / "proftpd.conf")]


@contextmanager
def _running(kind: type[SftpServer], **options: Any) -> Iterator[SftpServer]:
    with tempfile.TemporaryDirectory() as home:
        server = kind(Path(home), **options)
        try:
            server.start()
            yield server
        finally:
            server.kill()


def openssh(**options: Any) -> AbstractContextManager[SftpServer]:
    """``deny`` lists requests that the server refuses, such as "fsync". ``settings`` are lines for sshd_config.

    With ``keeps``, threefold-sftp is the key's forced command. It serves ``folder``, and runs on ``python``.
    """
    return _running(_OpenSsh, **options)


def proftpd() -> AbstractContextManager[SftpServer]:
    return _running(_ProFtpd)
