"""The known limits of the mail account, and the warning before an outreach that exceeds them."""

from __future__ import annotations

from typing import Final

from threefold_crm.request_context import Connection

Limits = tuple[int | None, int | None]  # e-mails in 24 hours, and in a minute

_DOCUMENTED: Final[dict[str, Limits]] = {
    "smtp.gmail.com": (2000, None),  # Google Workspace
    "smtp.googlemail.com": (2000, None),
    "smtp.office365.com": (10_000, 30),
}
_FREE_GMAIL_PER_DAY: Final = 500


def of_account(host: str, user: str, daily_limit: int | None) -> Limits:
    """Return how many messages the mail account may send per day and per minute; None for an unknown limit.

    ``daily_limit`` is the setting, which replaces the provider's figure.
    """
    per_day, per_minute = _DOCUMENTED.get(host.lower().rstrip("."), (None, None))
    if per_day and user.lower().endswith(("@gmail.com", "@googlemail.com")):
        per_day = _FREE_GMAIL_PER_DAY
    return daily_limit or per_day, per_minute


async def warning(connection: Connection, count: int, per_minute: int = 0) -> str:
    """Which limits ``count`` more e-mails at that rate exceed; empty if none."""
    account, texts = (await (await connection.execute(_USE)).fetchall())[0], []
    if account["per_day"] and count > (room := max(0, account["per_day"] - account["used"])):
        days = -((room - count) // account["per_day"])
        texts.append(
            f"This exceeds the mail account's daily limit of {account['per_day']:,} e-mails: at most {room:,} are left."
            f" Expect {count - room:,} to wait for up to {days * 24:,} hours. Answers to customers then wait too."
        )
    if account["per_minute"] and min(count, per_minute) > account["per_minute"]:
        texts.append(f"The mail account's limit is {account['per_minute']} e-mails a minute, so sending takes longer.")
    return " ".join(texts)


_USE: Final = """
    SELECT per_day, per_minute,
        (SELECT count(*) FROM crm.outgoing_mail WHERE state = 'sent' AND settled_at > now() - interval '24 hours')
        + (SELECT count(*) FROM crm.outgoing_mail WHERE state IN ('waiting', 'sending')) AS used
    FROM crm.mail_server
"""
