"""Reads the address of ntfy, Gotify or Telegram, as the service's manual or Apprise writes it. Pure.

An address is a secret, so no error quotes it.
"""

from __future__ import annotations

import re
from base64 import b64decode, urlsafe_b64decode
from dataclasses import dataclass
from typing import Final, Literal
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

EXAMPLES: Final = {
    "ntfy": "https://ntfy.sh/TOPIC",
    "Gotify": "https://HOST/message?token=TOKEN",
    "Telegram": "tgram://BOT_TOKEN/CHAT_ID",
}
_INVALID: Final = ("not an address of ntfy, Gotify or Telegram", " or ".join(EXAMPLES.values()))
_SCHEMES: Final = r"(?i)(ntfys?|gotifys?|tgram|telegram)://"
_BOT_PATH: Final = r"/bot([0-9]+:[\w-]+)(/\w*)?"
# Apprise's addresses, each with the same address as the service writes it.
_SPELLINGS: Final = {
    r"(?:tgram|telegram)://(?:bot)?([^/]*)/?([^/]*)/?": r"https://api.telegram.org/bot\1/sendMessage?chat_id=\2",
    r"gotify(s?)://([^?]+)/([^/?]+)/?(?:\?(priority=\w+))?": r"http\1://\2/message?token=\3",
    r"ntfys?://([\w-]+)/?": r"https://ntfy.sh/\1",
    r"ntfys?://((?:[^/]*@)?ntfy\.sh/.*)": r"https://\1",
    r"ntfy(s?)://(.*)": r"http\1://\2",
    r"([\w-]+\.[\w.-]+(?::[0-9]+)?/.*)": r"https://\1",
}


class InvalidAddress(ValueError):
    """The text is no address of a phone. The message never quotes it, because it has a secret."""

    def __init__(self, reason: str, example: str) -> None:
        self.reason = reason
        self.hint = f"write {example}"
        super().__init__(f"{reason}; {self.hint}")


@dataclass(frozen=True, slots=True, repr=False)
class PhoneAddress:
    """Where alerts for a phone go. ``server`` is a URL without a secret, and ``target`` the topic or the chat."""

    service: Literal["ntfy", "Gotify", "Telegram"]
    server: str
    target: str = ""
    token: str = ""
    user: str = ""
    password: str = ""


def phone_address(text: str) -> PhoneAddress:
    """Read an address. Any URL with one name as its path is a topic of ntfy. Raises InvalidAddress."""
    url = _web_url(text)
    server = f"{url.scheme}://{url.netloc.rpartition('@')[2]}"
    path = unquote(url.path).rstrip("/")
    query = dict(parse_qsl(url.query))
    if bot := re.fullmatch(_BOT_PATH, path):
        return PhoneAddress("Telegram", server, _chat(query), bot[1])
    if path.endswith("/message"):
        if not re.fullmatch(r"[\w.-]+", query.get("token", ""), re.ASCII):
            raise InvalidAddress("Gotify needs the token of an application", EXAMPLES["Gotify"])
        return PhoneAddress("Gotify", server + path.removesuffix("/message"), token=query["token"])
    if not re.fullmatch(r"/[\w-]{1,64}", path, re.ASCII) or query.keys() - {"auth", "token", "priority"}:
        raise InvalidAddress(*_INVALID)
    user, password = _ntfy_login(url, query)
    if user and password:
        return PhoneAddress("ntfy", server, path[1:], user=user, password=password)
    return PhoneAddress("ntfy", server, path[1:], token=user or password)


def names_phone(text: str) -> bool:
    """Decide whether an address that could be any webhook is meant for one of the three services."""
    if re.match(_SCHEMES, text) or re.search(_BOT_PATH, text):
        return True
    try:
        address = phone_address(text)
    except ValueError:
        return False
    return address.service != "ntfy" or "://ntfy." in address.server.lower()


def _web_url(text: str) -> SplitResult:
    """Return the address as an http or https URL. Raises InvalidAddress."""
    for pattern, spelling in _SPELLINGS.items():
        if found := re.fullmatch(pattern, text, re.IGNORECASE):
            text = found.expand(spelling)
            break
    try:
        url = urlsplit(text)
        is_valid = url.scheme in {"http", "https"} and url.hostname and url.port != 0
    except ValueError:  # its text quotes the address
        is_valid = False
    if not is_valid:
        raise InvalidAddress(*_INVALID)
    return url


def _chat(query: dict[str, str]) -> str:
    """Return Telegram's chat, with its thread. Without one, Apprise would choose a person who wrote to the bot."""
    chat = ":".join(query[key] for key in ("chat_id", "message_thread_id") if key in query)
    if "chat_id" not in query or not re.fullmatch(r"(-?[0-9]+|@\w+)(:[0-9]+)?", chat, re.ASCII):
        raise InvalidAddress("Telegram needs the number of the chat", EXAMPLES["Telegram"])
    return chat


def _ntfy_login(url: SplitResult, query: dict[str, str]) -> tuple[str, str]:
    """Return the user and the password. One without the other is an access token. Raises InvalidAddress."""
    if "auth" not in query:
        return unquote(url.username or ""), query.get("token") or unquote(url.password or "")
    try:  # the header Authorization, in base64 without padding
        kind, value = urlsafe_b64decode(query["auth"] + "==").decode().split()
        user, password = b64decode(value).decode().split(":", 1) if kind.lower() == "basic" else ("", value)
    except ValueError:
        raise InvalidAddress("its auth is not valid", "https://USER:PASSWORD@HOST/TOPIC") from None
    return user, password
