"""Gets OAuth 2 access tokens for a mailbox: with client credentials, a refresh token or a service account.

Tokens stay in the memory of one process. So servers share no state, and a fail-over or a recovery affects no login.
"""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar
from urllib.parse import urlencode, urlsplit

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.network import http_client
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.protocols.mail_login import LoginRejected, token_hint, without_secrets
from threefold.kernel.report import log_event

_TIMEOUT_S: Final = 10.0
_MAX_RESPONSE_BYTES: Final = 64 << 10
_RENEWAL_MARGIN_S: Final = 300.0
_DEFAULT_LIFETIME_S: Final = 3600
_MICROSOFT_SCOPE: Final = "https://outlook.office365.com/.default"
_GOOGLE_SCOPE: Final = "https://mail.google.com/"
_HEADERS: Final = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
_SECRET_FIELDS: Final = ("client_secret", "refresh_token", "assertion")

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class OAuthCredentials:
    """The values of a section [*.oauth], with its secrets read. "" means absent."""

    token_url: str
    client_id: str = ""
    scope: str = ""
    client_secret: str = field(default="", repr=False)
    refresh_token: str = field(default="", repr=False)
    service_account_key: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = None


class Tokens:
    """Gets and renews the OAuth access token of one mail user. Methods block, and several threads may call them.

    ``credentials`` is called for each request, so a secret can be replaced. ``section`` is the name of the section of
    the settings, for hints.
    """

    def __init__(self, credentials: Callable[[], OAuthCredentials], user: str, section: str, clock: Clock) -> None:
        self._credentials = credentials
        self._user = user
        self._section = section
        self._clock = clock
        self._lock = threading.Lock()
        self._token = ""
        self._renew_at = self._expires_at = 0.0
        self._rotated: dict[str, str] = {}  # the configured refresh token, and its latest replacement

    def log_in(self, attempt: Callable[[str], _T]) -> _T:
        """Log in by calling ``attempt`` with a token, and once more with a new token if it raises LoginRejected."""
        token = self.get()
        with suppress(LoginRejected):
            return attempt(token)
        return attempt(self.get(rejected=token))

    def get(self, rejected: str = "") -> str:
        """Return a valid access token, and request a new one if the cached token is about to expire.

        ``rejected`` is a token that the mail server has refused, so that it is not taken from the cache again. If a
        renewal fails, the cached token is used until it expires. Raises ThreefoldError if there is no token.
        """
        if not self._lock.acquire(timeout=2 * _TIMEOUT_S):
            raise Unavailable("cannot get an OAuth token: the token server has not answered earlier requests")
        try:
            if rejected == self._token:
                self._token = ""
            if not self._token or self._clock.monotonic() >= self._renew_at:
                self._renew()
        except ThreefoldError as error:
            if not self._token or self._clock.monotonic() >= self._expires_at:
                raise
            log_event("cannot renew the OAuth token", level="warning", error=error.message, hint=error.hint)
            return self._token
        else:
            return self._token
        finally:
            self._lock.release()

    def _renew(self) -> None:
        """Request a new access token and cache it, together with a replacement of the refresh token, if any."""
        given, started = self._credentials(), self._clock.monotonic()
        answer = self._request(given, {name: value for name, value in self._form(given).items() if value})
        seconds = re.match(r"[0-9]{1,9}", str(answer.get("expires_in")))
        lifetime = int(seconds[0]) if seconds else _DEFAULT_LIFETIME_S
        self._token, self._expires_at = answer["access_token"], started + lifetime
        self._renew_at = self._expires_at - min(_RENEWAL_MARGIN_S, lifetime / 2)
        replacement = answer.get("refresh_token")
        if given.refresh_token and _is_token(replacement) and replacement != given.refresh_token:
            if not self._rotated:
                hint = f"a restart uses the one of [{self._section}], which may expire; prefer client credentials"
                log_event("the provider replaced the refresh token", level="warning", hint=hint)
            self._rotated = {given.refresh_token: str(replacement)}

    def _form(self, given: OAuthCredentials) -> dict[str, str]:
        """Build the fields of a token request: for a service account, a refresh token, or client credentials."""
        if given.service_account_key:
            return {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer", "assertion": self._assertion(given)}
        client = {"client_id": given.client_id, "client_secret": given.client_secret}
        if given.refresh_token:
            latest = self._rotated.get(given.refresh_token, given.refresh_token)
            return {"grant_type": "refresh_token", "refresh_token": latest, "scope": given.scope, **client}
        return {"grant_type": "client_credentials", "scope": given.scope or _MICROSOFT_SCOPE, **client}

    def _assertion(self, given: OAuthCredentials) -> str:
        """Sign the JWT with which a service account asks to act as the user (RFC 7523)."""
        from joserfc import errors, jwk, jwt  # noqa: PLC0415 - slow to import, and only this grant needs it

        now = int(self._clock.now().timestamp())
        claims = {"sub": self._user, "aud": given.token_url, "scope": given.scope or _GOOGLE_SCOPE}
        try:
            account = json.loads(given.service_account_key)
            return jwt.encode(
                {"alg": "RS256"},
                {**claims, "iss": account["client_email"], "iat": now, "exp": now + _DEFAULT_LIFETIME_S},
                jwk.RSAKey.import_key(account["private_key"]),
            )
        except (ValueError, KeyError, TypeError, errors.JoseError):
            raise BadInput(
                f"invalid service_account_key in [{self._section}]: not the key of a service account",
                hint="refer to the whole JSON file, which has client_email and private_key",
            ) from None

    def _request(self, given: OAuthCredentials, form: Mapping[str, str]) -> dict[str, Any]:
        """Post ``form`` to the token server, and return its JSON answer, which has a valid access token.

        Raises Unavailable otherwise, with the server's reason and without secrets.
        """
        host, body = urlsplit(given.token_url).netloc, urlencode(form).encode()
        what = f"cannot get an OAuth token from {host}"
        request = http_client.HttpRequest(
            "POST", given.token_url, _HEADERS, body, _MAX_RESPONSE_BYTES, tls=given.tls, proxy=not is_loopback(host)
        )
        hint = f"if this lasts, check the network and token_url in [{self._section}]"
        try:
            response = asyncio.run(http_client.send(request, _TIMEOUT_S))  # `send_blocking` has no total time limit
        except Unavailable as error:
            raise Unavailable(f"{what}: {error.message}", hint=hint) from None
        answer: dict[str, Any] = {}
        with suppress(ValueError, TypeError, RecursionError):
            answer = {**response.json()}
        if response.accepted and _is_token(answer.get("access_token")):
            return answer
        reply = ": ".join(str(answer[name]) for name in ("error", "error_description") if answer.get(name))
        # Microsoft appends IDs and the time, with which each repeated failure would be logged as a new one.
        reply = without_secrets(reply.partition("Trace ID:")[0], (form.get(name, "") for name in _SECRET_FIELDS))
        if reply and response.status < 429:
            hint = token_hint(form["grant_type"], reply, self._section)
        raise Unavailable(f"{what}: {reply or f'HTTP status {response.status} without a valid token'}", hint=hint)


def _is_token(value: object) -> bool:
    """Decide whether a value from the token server can be a token: printable ASCII without blanks."""
    return isinstance(value, str) and re.fullmatch(r"[!-~]+", value) is not None
