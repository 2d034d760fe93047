"""Opens an SSH connection: checks the host's key, and then logs in with a key or a password.

Only the store's settings count. No file in ~/.ssh is read and no agent is asked, so a service, a command and a new
machine after a disaster all behave alike.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from math import inf
from typing import Final

import asyncssh

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput
from threefold.kernel.network.racing import FirewallRefusal
from threefold.kernel.network.resolver import numeric
from threefold.kernel.output.remedy import Command, Remedy
from threefold.storage.stores.address import StoreConfig, server_address
from threefold.storage.stores.connecting.connection_policy import AttemptOutcome, CallerRole, ConnectionHold
from threefold.storage.stores.connecting.dialer import AttemptHeld, Dialer
from threefold.storage.stores.failures import BEHIND_FIREWALL, FIREWALL
from threefold.storage.stores.sftp.host_keys import HostKey, host_keys
from threefold.storage.stores.sftp.sftp_failures import (
    CHANGED_HOST_KEY,
    HOST_KEY_HINT,
    SILENT,
    LoginDropped,
    LoginRefused,
    NotTried,
    SftpFailure,
    WrongServer,
)

# The signature algorithms for each kind of host key, in the order of preference.
_SIGNATURES: Final = {
    "ssh-ed25519": ("ssh-ed25519",),
    "ecdsa-sha2-nistp256": ("ecdsa-sha2-nistp256",),
    "ecdsa-sha2-nistp384": ("ecdsa-sha2-nistp384",),
    "ecdsa-sha2-nistp521": ("ecdsa-sha2-nistp521",),
    "ssh-rsa": ("rsa-sha2-512", "rsa-sha2-256"),
}
_CIPHERS: Final = "^aes128-gcm@openssh.com,aes256-gcm@openssh.com"  # first, because they need one call for a packet
_KEY_HINT: Final = "give the private key in the format of OpenSSH or PEM, and its passphrase if it has one"
_ADDRESS_HINT: Final = "check the host and the port in url, and that the server's firewall admits this machine"
_DROPPED_HINT: Final = (
    "check the port in url. OpenSSH does this for some minutes after refused logins (PerSourcePenalties), and while "
    "many logins are under way (MaxStartups); its log says so"
)
_DROPPED_PAUSES_S: Final = (0.2, 0.5)  # MaxStartups drops at random, so a command tries again

asyncssh.set_log_level("WARNING")  # it would log ten lines for each login


@dataclass(frozen=True, slots=True)
class SshLogin:
    """All that a connection needs. Stores with equal logins share one."""

    user: str
    host: str
    port: int
    host_keys: tuple[HostKey, ...] = ()
    key: asyncssh.SSHKey | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    silence_s: float = 5.0  # a server that sends nothing for this long is given up
    work_s: float = 60.0  # the time for one request while the server answers others

    @property
    def label(self) -> str:
        """Identify the login to other processes. All users can read this, so no secret is part of it."""
        public = (self.user, self.key and self.key.get_fingerprint(), [each.fingerprint for each in self.host_keys])
        return sha256(repr(public).encode()).hexdigest()[:16]


@dataclass(slots=True)
class Experience:
    """What this process has learned from its attempts with one login."""

    dialer: Dialer
    has_tried: bool = False
    failure: SftpFailure | None = None  # of the last attempt that was made
    other_kinds: set[str] = field(default_factory=set)  # of host keys that the server has, and the settings lack


_experiences: Final[dict[SshLogin, Experience]] = {}


def experience_of(login: SshLogin, clock: Clock) -> Experience:
    """Return the process's one record for a login."""
    if login not in _experiences:
        _experiences[login] = Experience(Dialer(login.host, login.port, clock))
    return _experiences[login]


def login_of(config: StoreConfig) -> SshLogin:
    """Return the login of a store. Raises BadInput if its settings are incomplete, or its key cannot be read."""
    address = server_address(config.name, config.url)
    trusted = host_keys(config.name, config.host_key)
    secret = config.secret_access_key
    if not secret:
        raise BadInput(f"store {config.name} has neither a key nor a password", hint=_KEY_HINT)
    try:
        key = _private_key(secret, config.key_passphrase or None) if _is_key(secret) else None
    except ValueError as error:
        raise BadInput(f"cannot read the key of store {config.name}: {str(error).lower()}", hint=_KEY_HINT) from None
    password = None if key else secret
    return SshLogin(
        address.user, address.host, address.port, trusted, key, password, config.log_timeout, config.bulk_timeout
    )


def _is_key(secret: str) -> bool:
    """Decide whether a secret is meant as a key. Even a damaged or public one is then never sent as a password."""
    public_keys = tuple(f"{kind} AAAA" for kind in _SIGNATURES)
    return "PRIVATE KEY" in secret or secret.lstrip().startswith(("-----BEGIN", "PuTTY-User-Key-File", *public_keys))


@lru_cache(maxsize=16)
def _private_key(text: str, passphrase: str | None) -> asyncssh.SSHKey:
    """Read a private key, or raise ValueError. The result is kept, because a passphrase is slow on purpose."""
    return asyncssh.import_private_key(text.strip() + "\n", passphrase)


def needs_passphrase(key_text: str) -> bool:
    """Return whether the text is a private key that a passphrase protects."""
    try:
        _private_key(key_text, None)
    except ValueError as error:
        return "passphrase" in str(error).lower()
    return False


def _name_local_user() -> None:
    """Give a user without an account, as in a container, the name and home without which asyncssh does not start."""
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        os.environ.setdefault("LOGNAME", "threefold")
        os.environ.setdefault("HOME", "/")


def _not_connected(error: OSError) -> SftpFailure:
    """Say why no TCP connection was opened."""
    if isinstance(error, FirewallRefusal):
        return SftpFailure(BEHIND_FIREWALL, FIREWALL)
    if isinstance(error, socket.gaierror):
        return SftpFailure("cannot be reached", "the host name in url does not resolve: check it, and the DNS")
    if isinstance(error, TimeoutError):
        return SftpFailure(SILENT, _ADDRESS_HINT)
    cause = f": {os.strerror(error.errno).lower()}" if error.errno else ""
    return SftpFailure(f"cannot be reached{cause}", _ADDRESS_HINT)


def _not_tried(hold: ConnectionHold, login: SshLogin, last: SftpFailure | None) -> NotTried:
    """Say why no attempt is made now. ``last`` is this process's own failure, which has the details."""
    if hold.is_limit:
        return NotTried("cannot be reached now: its firewall seems to limit connections", FIREWALL)
    if hold.outcome is AttemptOutcome.REJECTED:
        return NotTried(BEHIND_FIREWALL, FIREWALL)
    if last and isinstance(last, LoginRefused) == (hold.outcome is AttemptOutcome.LOGIN_REFUSED):
        return NotTried(last.reason, last.hint)
    reason = (
        f"has refused the login of user {login.user}"
        if hold.outcome is AttemptOutcome.LOGIN_REFUSED
        else "cannot be reached"
    )
    return NotTried(reason, Remedy("the attempts are paused; to try again now, run ", Command("check").quoted))


class Handshake(asyncssh.SSHClient):
    """One attempt to log in. It answers asyncssh's questions, and records how far the attempt has come."""

    def __init__(self, login: SshLogin, role: CallerRole, clock: Clock) -> None:
        self._login = login
        self._role = role
        self._clock = clock
        self._password = login.password
        self._experience = experience_of(login, clock)
        self._address = ""
        self.connected_at = inf  # of the TCP connection; infinite while the dialer, with its own time limit, is at work
        self.is_admitted = asyncio.Event()  # no firewall or name server is likely to delay the attempt further
        self.ssh: asyncssh.SSHClientConnection | None = None
        self.shown_key: HostKey | None = None

    async def run(self) -> None:
        """Connect and log in. Only connecting has a time limit. Raises SftpFailure."""
        _name_local_user()
        for pause_s in _DROPPED_PAUSES_S if self._role.waits else ():
            try:
                return await self._log_in()
            except LoginDropped:
                await self._clock.sleep(pause_s)
        return await self._log_in()

    def record(self, failure: SftpFailure | None) -> None:
        """Tell this process and the others how the attempt has ended."""
        if self._role is CallerRole.SPARE or isinstance(failure, NotTried):
            return
        self._experience.has_tried = True
        self._experience.failure = failure
        if self.connected_at < inf:
            outcome = AttemptOutcome.LOGIN_REFUSED if isinstance(failure, LoginRefused) else AttemptOutcome.LOGIN_BROKEN
            address = self._address if self._is_trusted() else ""
            self._experience.dialer.record_login(self._login.label, outcome if failure else AttemptOutcome.OK, address)

    async def _log_in(self) -> None:
        """Log in. A server shows one of its kinds of key, so for a fingerprint without its kind, each is asked for."""
        pinned = {each.kind for each in self._login.host_keys}
        other_kinds = self._experience.other_kinds
        kinds = sorted(_SIGNATURES, key=lambda kind: (kind not in pinned, kind in other_kinds))
        refusal = None
        while True:
            line = await self._dial()
            try:
                await self._connect(line, kinds)
                return
            except asyncssh.HostKeyNotVerifiable as error:
                refusal = refusal or self._explain(error)
                others = [kind for kind in kinds if self.shown_key and kind != self.shown_key.kind]
                if "" not in pinned or not 0 < len(others) < len(kinds):
                    raise refusal from None
                other_kinds.update(set(kinds) - set(others))
                kinds = others
            except (OSError, ValueError, asyncssh.Error) as error:
                raise (refusal if refusal and not self._is_trusted() else self._explain(error)) from None
            finally:
                if self.ssh is None:  # asyncssh has not taken the socket
                    line.close()

    async def _dial(self) -> socket.socket:
        """Open a TCP connection when it is this process's turn. Raises SftpFailure."""
        experience = self._experience
        is_first = self.connected_at == inf  # a further connection of one attempt follows without a pause
        # The label does not tell two passwords of a user apart, and a mistyped one must not pause the right one.
        keeps_pauses = experience.has_tried and bool(self._login.key or experience.failure)
        self.connected_at = inf
        self.ssh = None
        try:
            line = await experience.dialer.in_turn(
                self._role,
                self._login.label,
                self._login.silence_s,
                has_tried=is_first and keeps_pauses,
                on_decided=self.is_admitted.set,
            )
        except AttemptHeld as held:
            raise _not_tried(held.hold, self._login, experience.failure) from None
        except OSError as error:
            raise _not_connected(error) from None
        self.connected_at = self._clock.monotonic()
        self.is_admitted.set()
        with suppress(OSError):  # the login reports a connection that has ended already
            self._address = numeric(line.getpeername())
        return line

    async def _connect(self, line: socket.socket, kinds: Sequence[str]) -> None:
        """Log in on a connected socket, and ask for a host key of the first of these kinds that the server has."""
        login = self._login
        await asyncssh.connect(
            login.host,
            login.port,
            sock=line,
            username=login.user,
            client_factory=lambda: self,
            client_keys=[login.key] if login.key else None,
            preferred_auth="publickey" if login.key else "password,keyboard-interactive",
            known_hosts=((), (), ()),  # `validate_host_public_key` decides; None would accept every key
            server_host_key_algs=[each for kind in kinds for each in _SIGNATURES[kind]],
            encryption_algs=_CIPHERS,
            compression_algs=["none"],
            config=None,
            agent_path=None,
            gss_host=None,
            x509_trusted_certs=None,
            x509_trusted_cert_paths=None,
        )

    def _explain(self, error: Exception) -> SftpFailure:
        """Say why the attempt has failed."""
        login = self._login
        if isinstance(error, asyncssh.HostKeyNotVerifiable) and self.shown_key:
            return WrongServer(f"{CHANGED_HOST_KEY}: {self.shown_key}", HOST_KEY_HINT)
        if isinstance(error, asyncssh.PermissionDenied):
            if login.key:
                hint = f"add the public key ({login.key.get_fingerprint()}) to this user's authorized_keys"
                return LoginRefused(f"refuses the key of user {login.user}", hint)
            hint = "check the user and the password, and that the server allows passwords without a second factor"
            return LoginRefused(f"refuses the password of user {login.user}", hint)
        cause = "".join(filter(str.isprintable, str(error)[:100])).lower()
        if self.shown_key:
            hint = "the server's log says why; it may limit the number of connections"
            return WrongServer(f"ended the login: {cause}", hint)
        if isinstance(error, asyncssh.ConnectionLost | ConnectionError):
            return LoginDropped("closed the connection before the login", _DROPPED_HINT)
        return SftpFailure(f"cannot be reached by SSH: {cause}", _ADDRESS_HINT)

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        """Note that the server has accepted the TCP connection."""
        self.ssh = conn

    def validate_host_public_key(self, host: str, addr: str, port: int, key: asyncssh.SSHKey) -> bool:  # noqa: ARG002
        """Accept only a key of the settings. asyncssh asks this before it sends a secret."""
        self.shown_key = HostKey(key.get_algorithm(), key.get_fingerprint("sha256"))
        return self._is_trusted()

    def _is_trusted(self) -> bool:
        """Return whether the settings have the key that the server has last shown."""
        trusted = {each.fingerprint for each in self._login.host_keys}
        return self.shown_key is not None and self.shown_key.fingerprint in trusted

    def password_auth_requested(self) -> str | None:
        """Give the password only once, because servers ban an address after a few wrong ones."""
        password = self._password
        self._password = None
        return password

    def kbdint_auth_requested(self) -> str | None:
        """Agree to a keyboard-interactive login if the password has not been tried."""
        return "" if self._password else None

    def kbdint_challenge_received(
        self, _name: str, _instructions: str, _lang: str, prompts: Sequence[tuple[str, bool]]
    ) -> list[str] | None:
        """Answer a single question, in whatever language, with the password."""
        if not prompts:
            return []
        password = self.password_auth_requested()
        return [password] if password and len(prompts) == 1 else None
