"""Explains why a mail server or its token server refuses a login, in the server's words and without secrets. Pure."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote_plus

from threefold.kernel.errors import ThreefoldError, Unavailable

GUIDE: Final = "docs/howto/connect-a-mail-provider.md"
MAILBOX_HINT: Final = (
    f"check the application's permission for this mailbox, and that the protocol is enabled; see {GUIDE}"
)
_MAX_REPLY_CHARACTERS: Final = 400
_MIN_PART_CHARACTERS: Final = 12  # a word with this much of a secret is hidden
_HIDDEN: Final = "(hidden)"
# The first match applies. The AADSTS codes are Microsoft's; the names with "_" are from RFC 6749, 5.2.
_TOKEN_HINTS: Final = {
    "AADSTS7000222": "create a new client secret, and store it where client_secret in {} refers to",
    "AADSTS7000215": "client_secret in {} must refer to the secret's value, not to its ID",
    r"AADSTS(700016|90002|900023)\b": "check client_id, and the tenant in token_url, in {}",
    r"AADSTS700082?\b": f"a refresh_token lasts 90 days: remove it from {{}}, and use client credentials; see {GUIDE}",
    "invalid_scope": "check scope in {}",
    "^refresh_token invalid_grant": "the grant has expired or was revoked: get a new refresh_token for {}",
    "jwt-bearer (unauthorized_client|access_denied)": "give the service account domain-wide delegation for the scope",
    "jwt-bearer invalid_": "check service_account_key in {}, the user's address, and this machine's clock",
    "(invalid|unauthorized|deleted|disabled)_client": "check client_id and client_secret in {}",
}


class LoginRejected(Unavailable, kind="Unavailable"):
    """The mail server has answered, and does not accept the password or the token."""


def xoauth2(user: str, token: str) -> str:
    """Build the client's response in the SASL mechanism XOAUTH2, before its Base64 encoding."""
    return f"user={user}\1auth=Bearer {token}\1\1"


def rejection(reply: str, user: str, secret: str, protocol: str, section: str, *, oauth: bool) -> LoginRejected:
    """Build the error for a mail server's ``reply`` to a refused login, with a hint and without the ``secret``.

    ``protocol`` is "smtp" or "imap", as in the keys of the settings' ``section``.
    """
    if "SmtpClientAuthentication is disabled" in reply:
        hint = f"in Exchange Online, run Set-CASMailbox {user} -SmtpClientAuthenticationDisabled $false"
    elif re.match(r"4\d\d |\[UNAVAILABLE]", reply):
        hint = "the server reports a temporary fault"
    elif oauth:
        hint = MAILBOX_HINT
    else:
        hint = (
            f"check {protocol}_user and {protocol}_password in [{section}]; for Microsoft 365 and Google, use OAuth: "
            f"see {GUIDE}"
        )
    sent = (secret, f"\0{user}\0{secret}", xoauth2(user, secret))
    words = without_secrets(reply, [secret, *(b64encode(each.encode()).decode() for each in sent)])
    what = "cannot log in as" if protocol == "imap" else "the login was rejected for"
    return LoginRejected(f"{what} {user}: {words}", hint=hint)


def token_hint(grant_type: str, reply: str, section: str) -> str:
    """Choose the hint for a token server's refusal ``reply``, which says what to correct in ``section``."""
    found = (hint for pattern, hint in _TOKEN_HINTS.items() if re.search(pattern, f"{grant_type} {reply}"))
    return next(found, f"compare {{}} with {GUIDE}").format(f"[{section}]")


def without_secrets(reply: str, secrets: Iterable[str]) -> str:
    """Shorten a server's reply to one line, and hide every trace of the ``secrets`` in it.

    A server may repeat what it was sent: whole, in part, or escaped.
    """
    forms = {form for each in secrets if each for form in (each, quote_plus(each), repr(each.encode())[2:-1])}
    for form in sorted(forms, key=len, reverse=True):
        reply = reply.replace(form, _HIDDEN)
    parts = set().union(*map(_parts, forms))
    words = "".join(each if each.isprintable() else " " for each in reply).split()
    return " ".join(_HIDDEN if parts & _parts(word) else word for word in words)[:_MAX_REPLY_CHARACTERS].rstrip(".")


def with_hint(error: ThreefoldError) -> str:
    """Join an error's message and its hint, for the places that keep a failure as one text."""
    return f"{error.message}; hint: {error.hint}" if error.hint else error.message


def _parts(text: str) -> set[str]:
    """Return all substrings of `_MIN_PART_CHARACTERS` characters, by which a part of a secret is recognised."""
    return {text[end - _MIN_PART_CHARACTERS : end] for end in range(_MIN_PART_CHARACTERS, len(text) + 1)}
