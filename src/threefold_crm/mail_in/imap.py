"""A connection to one IMAP folder. It opens the folder read-only, so it changes neither messages nor their flags.

All methods block, and are called in a thread.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any, Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.network.tls import client_context
from threefold.kernel.protocols.mail_login import MAILBOX_HINT, rejection, without_secrets, xoauth2
from threefold.kernel.protocols.oauth import Tokens
from threefold_crm.mail_in.parser import HEAD_SIZE, MAX_MESSAGE_SIZE

_TIMEOUT_S: Final = 30.0  # for each read and write of the socket
_SETTINGS: Final = "in [crm.mail]"
_RETRY: Final = "the CRM tries again; if the error stays, see the mail server's log"


@dataclass(frozen=True, slots=True)
class Mailbox:
    """The settings for reading one IMAP folder.

    ``tls`` is "tls", "starttls" or "none". ``password`` is called for each connection, unless there are ``tokens``.
    """

    host: str
    port: int
    tls: str
    ca_file: Path | None
    user: str
    password: Callable[[], str] = field(repr=False)
    folder: str = "INBOX"
    interval_s: float = 30.0
    tokens: Tokens | None = None

    @property
    def name(self) -> str:
        return f"{self.folder} of {self.user} at {self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Fetched:
    """A message as the IMAP server has returned it.

    ``raw`` is only the start of the message if ``size`` exceeds the limit. ``answered`` says that a person replied in a
    mail program.
    """

    raw: bytes = field(repr=False)
    size: int
    arrived_at: datetime | None
    answered: bool


class Folder:
    """Methods raise Unavailable, with a hint for an administrator."""

    def __init__(self, mailbox: Mailbox, timeout_s: float = _TIMEOUT_S) -> None:
        self._mailbox = mailbox
        self._timeout_s = timeout_s
        self._client: Any = None
        self.uid_validity = 0
        self.messages = 0

    def open(self) -> None:
        box = self._mailbox
        if box.tokens:
            box.tokens.log_in(self._log_in)
        else:
            self._log_in(box.password())
        with _errors(f"cannot open the folder {box.folder}", f"check imap_folder {_SETTINGS}"):
            state = self._client.select_folder(box.folder, readonly=True)
            self.uid_validity, self.messages = int(state[b"UIDVALIDITY"]), int(state[b"EXISTS"])

    def _connect(self) -> None:
        from imapclient import IMAPClient  # noqa: PLC0415 - only a CRM with a mailbox needs it

        self.close()
        box = self._mailbox
        context = client_context(box.ca_file, f"ca_file {_SETTINGS}")
        with _errors(f"cannot connect to {box.host}:{box.port}", f"check imap_server and imap_tls {_SETTINGS}"):
            self._client = IMAPClient(
                box.host, box.port, ssl=box.tls == "tls", ssl_context=context, timeout=self._timeout_s
            )
            self._client._imap.debug = 0  # noqa: SLF001 - it logs replies, which may repeat a secret
            self._client.normalise_times = False
            if box.tls == "starttls":
                self._client.starttls(context)

    def _log_in(self, secret: str) -> None:
        self._connect()
        box, client = self._mailbox, self._client
        try:
            if box.tokens:
                responses = iter([xoauth2(box.user, secret)])  # a second challenge is an error, and gets an empty line
                client.sasl_login("XOAUTH2", lambda _challenge: next(responses, ""))
            else:
                (client.login if (box.user + secret).isascii() else client.plain_login)(box.user, secret)
        except Exception as error:  # noqa: BLE001 - as in `_errors`
            if isinstance(error, OSError) or "socket error" in str(error):
                raise Unavailable(f"cannot log in as {box.user}: the server did not answer", hint=_RETRY) from None
            raise rejection(_reason(error), box.user, secret, "imap", "crm.mail", oauth=bool(box.tokens)) from None

    def highest_uid(self) -> int:
        return max(self._search(["UID", "*"]), default=0)

    def uids(self, first: int, last: int | None = None, since: date | None = None) -> list[int]:
        """The UIDs from ``first`` on, in order. ``since``: only messages that arrived on or after that day."""
        if last is not None and last < first:
            return []
        found = self._search(["UID", f"{first}:{last or '*'}", *(["SINCE", since] if since else [])])
        return sorted(uid for uid in found if uid >= first)  # "9:*" includes the last message, even if its UID is 8

    def fetch(self, uid: int) -> Fetched | None:
        """One message; None if it has been removed from the folder."""
        with _errors("cannot fetch a message", _RETRY):
            facts = self._client.fetch([uid], ["RFC822.SIZE", "INTERNALDATE", "FLAGS"]).get(uid)
            size = int(facts[b"RFC822.SIZE"]) if facts else 0
            part = f"BODY.PEEK[]<0.{HEAD_SIZE}>" if size > MAX_MESSAGE_SIZE else "BODY.PEEK[]"
            body = self._client.fetch([uid], [part]).get(uid, {}) if facts else {}
            raw = body.get(b"BODY[]", body.get(b"BODY[]<0>"))
            if raw is None or (size and not raw):
                self._client.noop()  # lets the server report removed messages
                if uid in self._client.search(["UID", str(uid)]):
                    raise OSError("the server sent no content")
                return None
            arrived_at = facts.get(b"INTERNALDATE")
            answered = b"\\Answered" in facts.get(b"FLAGS", ())
            return Fetched(raw, size, arrived_at.astimezone(UTC) if arrived_at else None, answered)

    def close(self) -> None:
        if self._client is not None:
            with contextlib.suppress(Exception):
                self._client.socket().settimeout(1)
                self._client.logout()
            with contextlib.suppress(Exception):
                self._client.shutdown()

    def abort(self) -> None:
        """End a call that blocks in another thread. Does not block."""
        if self._client is not None:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self._client.socket(), socket.SHUT_RDWR)

    def _search(self, criteria: list[Any]) -> list[int]:
        with _errors("cannot list the messages", _RETRY):
            return list(self._client.search(criteria)) if self.messages else []


@contextlib.contextmanager
def _errors(what: str, hint: str) -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise Unavailable(
            f"{what}: its certificate is not trusted: {error.verify_message}",
            hint=f"use the host name of the certificate in imap_server, or name its authority in ca_file {_SETTINGS}",
        ) from error
    except Exception as error:  # imapclient raises many kinds for unexpected responses
        reason = without_secrets(_reason(error), ())
        denied = "authenticated but not connected" in reason  # Microsoft 365 checks the permission after the login
        raise Unavailable(f"{what}: {reason}", hint=MAILBOX_HINT if denied else hint) from error


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", "") or error).removeprefix("b'").removesuffix("'") or type(error).__name__
