"""Builds the call switch of [calls].

`CallWebhook` switches calls through a signed webhook, for telephone systems other than Kamailio
(docs/howto/switch-calls.md).
"""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from threefold.features.calls.call_switch import KIND, CallLog, CallSwitch
from threefold.features.calls.kamailio import Kamailio
from threefold.features.calls.switch_record import CallRecord, Centre, Connector, id_hash
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.network.http_client import HttpRequest, NoAnswer, send
from threefold.kernel.network.tls import client_context
from threefold.kernel.protocols.webhook_signature import webhook_headers
from threefold.protect.components import Components, open_parts
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.values import is_address
from threefold.storage.quorum.documents import StoredDocuments

_HINT: Final = "check the receiver and [calls] webhook, then switch again"
_TIMEOUT_HINT: Final = "check the receiver, and raise [calls] timeout if it is slow"
_GATEWAY_TIMEOUT: Final = 504

_OPEN_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class CallWebhook:
    """Implements `Connector`."""

    url: str = field(repr=False)
    secret: str = field(repr=False)
    system: str
    clock: Clock
    timeout_s: float
    tls: ssl.SSLContext | None = None
    name: str = "webhook"

    async def routing(self) -> None:
        return None

    async def preview(self, to: Centre) -> list[str]:
        return [f'send a signed request with "to": "{to}" to the webhook']

    async def switch(self, request: CallRecord) -> str:
        message_id = id_hash(request.id)
        message = {
            "event": "calls.switch",
            "system": self.system,
            "text": f"{self.system}: send calls to the {request.to} contact centre",
            "id": message_id,
            "at": request.at.isoformat(),
            "to": request.to,
            "by": request.by,
            "reason": request.reason,
        }
        body = json.dumps(message).encode()
        headers = webhook_headers(message_id, body, self.secret, self.clock.now())
        try:
            response = await send(
                HttpRequest("POST", self.url, headers, body, tls=self.tls, proxy=True), self.timeout_s
            )
        except NoAnswer as error:
            raise NoAnswer(f"the webhook has not confirmed it: {error.message}", hint=_TIMEOUT_HINT) from None
        except Unavailable as error:
            raise Unavailable(f"cannot connect to the webhook: {error.message}", hint=_HINT) from None
        if response.status == _GATEWAY_TIMEOUT:
            raise NoAnswer(f"the webhook's gateway timed out (HTTP status {response.status})", hint=_TIMEOUT_HINT)
        if not response.accepted:  # its body is not shown: an error page can repeat the secret URL
            moved = "redirects are not followed: set [calls] webhook to the final URL"
            hint = moved if 300 <= response.status < 400 else _HINT
            raise Unavailable(f"the webhook answers with HTTP status {response.status}", hint=hint)
        return f"the webhook confirms that calls go to the {request.to} centre"


def call_switch_of(parts: Components) -> CallSwitch | None:
    """Build the object that moves the telephone calls, or return None if [calls] names no telephone system.

    Keep one for the process: it remembers what it has read.
    """
    if not parts.settings.calls.configured:
        return None
    return _call_switch(parts.settings, StoredDocuments(parts.stores, parts.keyring, parts.clock, KIND), parts.clock)


@asynccontextmanager
async def open_call_switch(
    settings: Settings, opener: Opener | None, ask: Callable[[], Opener | None] | None = None
) -> AsyncIterator[CallSwitch]:
    """A call switch that also works if the stores or the keys cannot be opened: it then logs to its spool.

    ``ask``: the prompt for a passphrase. With it, opening has no time limit.
    """
    async with AsyncExitStack() as stack:
        documents: StoredDocuments | ThreefoldError
        try:
            async with asyncio.timeout(None if ask else _OPEN_TIMEOUT_S):
                parts = await stack.enter_async_context(open_parts(settings, opener=opener, ask=ask or (lambda: None)))
            documents = StoredDocuments(parts.stores, parts.keyring, parts.clock, KIND)
        except ThreefoldError as error:
            documents = error
        except TimeoutError:
            documents = Unavailable("the stores do not answer", hint="see `threefold status`")
        yield _call_switch(settings, documents, SystemClock())


def _call_switch(settings: Settings, documents: StoredDocuments | ThreefoldError, clock: Clock) -> CallSwitch:
    name = "Kamailio" if settings.calls.kamailio else "webhook"
    log = CallLog(documents, spool_folders(settings))
    return CallSwitch(name, partial(connector_of, settings, clock), log, clock, automatic=settings.calls.automatic)


def spool_folders(settings: Settings) -> list[Path]:
    """Return the folders for records of call switches that the stores have not taken.

    The first is next to the settings, the second in the user's state folder.
    """
    beside = settings.calls_spool
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))  # noqa: PTH111 - never raises
    return [beside, state / "threefold" / f"{beside.name}-{sha256(os.fsencode(beside)).hexdigest()[:8]}"]


def connector_of(settings: Settings, clock: Clock) -> Connector:
    """Reads the secrets. Raises BadInput, Refused."""
    calls = settings.calls
    tls = client_context(settings.path(calls.ca_file), "[calls] ca_file") if calls.ca_file else None
    timeout_s = calls.timeout.total_seconds()
    if calls.kamailio:
        token = settings.secret(calls.token) if calls.token else None
        url = _url(settings, "kamailio", calls.kamailio)
        return Kamailio(url, token, calls.group, {"main": calls.main, "second": calls.second}, timeout_s, tls)
    url = _url(settings, "webhook", calls.webhook or "")
    return CallWebhook(url, settings.secret(calls.secret or ""), settings.system.name, clock, timeout_s, tls)


def _url(settings: Settings, key: str, value: str) -> str:
    try:
        return is_address(settings.secret(value)) if value.startswith(REFERENCE_PREFIXES) else value
    except ValueError:
        hint = "store a URL like https://host.example/path there"
        raise BadInput(f"invalid [calls] {key}: {value} is not an http or https URL", hint=hint) from None
