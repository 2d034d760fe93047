"""The body of an alert in the format of its receiver. Pure.

A workflow of Microsoft Teams accepts any JSON with status 202, and shows only the Adaptive Cards in `attachments`.
Discord needs `content`. Both also get the usual fields, which a workflow of the user may read. Google Chat rejects a
body with a field that it does not know.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final, Literal
from urllib.parse import urlsplit

from threefold.health.alerts.messages import Message

Format = Literal["json", "teams", "google-chat", "discord"]

# By the path, because the hosts differ between regions, and a proxy has its own.
_PATHS: Final[dict[Format, str]] = {
    "teams": r"/workflows/[^/]+/triggers/[^/]+/paths/invoke/?$",
    "google-chat": r"/v1/spaces/[^/]+/messages/?$",
    "discord": r"/api/(v\d+/)?webhooks/\d+/[^/]+/?$",
}
_GOOGLE_CHARACTERS: Final = 4000
_DISCORD_CHARACTERS: Final = 2000


def format_of(url: str) -> Format:
    path = urlsplit(url).path
    return next((name for name, pattern in _PATHS.items() if re.search(pattern, path)), "json")


def body_of(message: Message, form: Format) -> bytes:
    fields = {"event": message.event, "system": message.system, "text": message.text, "id": message.id, **message.facts}
    if form == "teams":
        fields |= {"type": "message", "attachments": [_card(message.text)]}
    elif form == "discord":
        fields |= {"content": _shortened(message.text, _DISCORD_CHARACTERS), "allowed_mentions": {"parse": []}}
    elif form == "google-chat":  # <users/all> in a table's name would notify the whole space
        fields = {"text": _shortened(message.text.replace("<users/", "< users/"), _GOOGLE_CHARACTERS)}
    return json.dumps(fields).encode()


def _card(text: str) -> dict[str, Any]:
    """A TextBlock would read names such as _order_items_ as Markdown; a TextRun does not."""
    lines = [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]} for line in text.splitlines()]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": lines,
    }
    return {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}


def _shortened(text: str, limit: int) -> str:
    """The end stays, because it has the command to run."""
    half = limit // 2 - 3
    return text if len(text) <= limit else f"{text[:half]} ... {text[-half:]}"


def is_from_ntfy(answer: bytes) -> bool:
    """Recognise the answer of an ntfy server that shows our JSON as the text of a message."""
    return b'"event":"message","topic":' in answer and b'"message":"{' in answer


def refusal_in(answer: bytes) -> str:
    """The error in the body of an answer with status 200, as DingTalk, WeCom, Feishu and Slack's API give it."""
    try:
        found = json.loads(answer)
    except ValueError:
        return ""
    if not isinstance(found, dict):
        return ""
    code = found.get("errcode", found.get("code") if "msg" in found else None)
    if isinstance(code, int) and code != 0 and not 200 <= code < 300:
        return f"error code {code}"
    return '"ok": false' if found.get("ok") is False else ""
