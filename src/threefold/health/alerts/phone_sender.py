"""The child process of phone.py: sends the notification on its standard input with Apprise.

After a failure it prints the reason, and ends with code 1. Apprise's own messages quote the address, so only the
status in them is passed on.
"""

from __future__ import annotations

import html
import json
import logging
import os
import re
import ssl
import sys
from io import StringIO
from typing import Any, Final
from urllib.parse import quote, urlsplit

from apprise import AppriseAsset, NotifyFormat
from apprise.logger import logger
from apprise.plugins.gotify import NotifyGotify
from apprise.plugins.ntfy import NotifyNtfy
from apprise.plugins.telegram import NotifyTelegram

from threefold.kernel.protocols.phone_address import PhoneAddress

_TIMEOUT_S: Final = 10
_PRIORITIES: Final = {"urgent": "emergency", "normal": "normal", "quiet": "moderate"}
_ADVICE: Final = {
    "400": "check the address",
    "401": "the token or the password is wrong",
    "403": "this login may not write there",
    "404": "check the address",
    "429": "too many messages",
}


def _send(address: PhoneAddress, title: str, text: str, urgency: str) -> bool:
    """Send one notification as plain text, and return whether the service has accepted it."""
    server = urlsplit(address.server)
    options: dict[str, Any] = {
        "host": re.sub(r":[0-9]*$", "", server.netloc),
        "port": server.port,
        "secure": server.scheme == "https",
        "asset": AppriseAsset(app_id="threefold"),
        "redirect": False,
        "cto": _TIMEOUT_S,
        "rto": _TIMEOUT_S,
    }
    service: Any
    if address.service == "Telegram":
        service = NotifyTelegram(address.token, [address.target], silent=urgency == "quiet", **options)  # type: ignore[no-untyped-call]
        service.notify_url = f"{address.server}/bot"
        markup = f"<b>{html.escape(title, quote=False)}</b>\n{html.escape(text, quote=False)}"
        return bool(service.send(markup, body_format=NotifyFormat.HTML))
    options["priority"] = _PRIORITIES[urgency]
    if address.service == "Gotify":
        service = NotifyGotify(address.token, fullpath=f"{server.path}/", **options)  # type: ignore[no-untyped-call]
    else:
        options |= {"user": quote(address.user), "password": quote(address.password)}  # Apprise decodes them
        options["token"] = address.token
        options["auth"] = "token" if address.token else "basic"
        service = NotifyNtfy([address.target], mode="private", include_image=False, **options)  # type: ignore[no-untyped-call]
    return bool(service.send(text, title))


def _follow_our_rules() -> None:
    """Make `requests` trust the system's certificates and read no login, as kernel/network/http_client.py does."""
    trusted = ssl.get_default_verify_paths()
    os.environ["REQUESTS_CA_BUNDLE"] = trusted.cafile or trusted.capath or ""
    os.environ["NETRC"] = os.devnull


def _reason(log: str) -> str:
    """Find the HTTP status in Apprise's log. The error codes of ntfy begin with it."""
    if not (statuses := re.findall(r"error=([0-9]{3})", log)):
        return "no answer"
    return ": ".join(filter(None, (f"HTTP status {statuses[-1]}", _ADVICE.get(statuses[-1]))))


def main() -> None:
    order = json.load(sys.stdin)
    log = StringIO()
    logger.addHandler(logging.StreamHandler(log))
    _follow_our_rules()
    if not _send(PhoneAddress(**order["address"]), order["title"], order["text"], order["urgency"]):
        sys.stdout.write(_reason(log.getvalue()))
        sys.exit(1)


if __name__ == "__main__":
    main()
