"""Which replies concern the account, and which limits are known."""

from __future__ import annotations

import pytest

from threefold_crm.mail_out import account_limits
from threefold_crm.mail_out.attempts import RefusalCause, cause_of, is_own_limit, is_unknown_address

TO = "quota@example.com"
REPLIES = {
    RefusalCause.LIMIT: (
        "550 5.4.5 Daily user sending limit exceeded.",
        "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
        "554 5.2.2 mailbox full; STOREDRV.Submission.Exception:QuotaExceededException.MapiExceptionQuotaExceeded",
        "550 5.2.2 Submission quota exceeded",
        "450 4.2.1 Peak SMTP relay limit exceeded for customer.",
        "450 Requested mail action not taken: mailbox unavailable Mail send limit exceeded.",
        "550 5.7.233 Your message can't be sent because your tenant exceeded its daily limit",
        "454 Throttling failure: Maximum sending rate exceeded.",
        "451 Authentication failed: Maximum credits exceeded",
        "550 Domain example.org has exceeded the max emails per hour (100/100 (100%)) allowed. Message discarded.",
        f"554 5.7.1 <{TO}>: Recipient address rejected: You have exceeded your quota.",
    ),
    RefusalCause.BLOCKED: (
        "554 5.2.252 SendAsDenied; a@example.org not allowed to send as b@example.org",
        "554 Message rejected: Email address is not verified. The following identities failed the check: a@example.org",
        "554 Access denied: User arn:u is not authorized to perform ses:SendRawEmail on resource arn:i",
        "550 5.7.0 Mail sending denied.",
        "525 5.7.13 User account disabled",
        f"554 5.7.1 <{TO}>: Recipient address rejected: Your account is suspended",
        "550 5.7.1 Invalid credentials for relay [192.0.2.1].",
        "550 5.7.501 Access denied, spam abuse detected",
        "550 The from address does not match a verified Sender Identity.",
        "421 Domain example.org is not allowed to send: Please activate your Mailgun account.",
        f"554 5.7.1 <{TO}>: Relay access denied",
        "553 5.7.1 <a@example.org>: Sender address rejected: not owned by user",
    ),
    RefusalCause.MESSAGE: (
        f"550 5.1.1 <{TO}>: Recipient address rejected: User unknown in relay recipient table",
        "452 4.2.2 The email account that you tried to reach is over quota.",
        "450 4.2.1 The user you are trying to contact is receiving mail too quickly.",
        "554 5.2.2 mailbox full; STOREDRV.Deliver.Exception:QuotaExceededException",
        "550 5.2.121 Recipient's per hour message receive limit from specific sender exceeded",
        "432 4.3.2 STOREDRV.Deliver; recipient thread limit exceeded",
        "550 5.7.133 Sender not authenticated for group",
        "550 5.4.1 Recipient address rejected: Access denied.",
        f"550 5.7.1 <{TO}>: Recipient address rejected: User account disabled",
        "501 5.1.5 Recipient address reserved by RFC 2606",
        "552 5.7.0 This message was blocked because its content presents a potential security issue.",
        "552 Message size exceeds fixed limit",
        f"554 Message rejected: Email address is not verified. The following identities failed the check: {TO}",
        f"550 <{TO}> unbekannt",
    ),
    RefusalCause.UNKNOWN: ("550 Kontingent erschoepft", "451 try later"),
}


@pytest.mark.parametrize("cause", REPLIES)
def test_the_words_of_a_reply_tell_its_cause(cause: RefusalCause) -> None:
    assert [reply for reply in REPLIES[cause] if cause_of(reply, TO) is not cause] == []


def test_only_a_limit_of_the_own_provider_counts_in_a_bounce() -> None:
    assert all(map(is_own_limit, ("550 5.7.236", "You reached a Gmail sending limit.")))
    assert not any(map(is_own_limit, REPLIES[RefusalCause.MESSAGE]))


def test_an_unknown_address_is_told_from_a_refusal_that_can_end() -> None:
    unknown = ("5.1.10", "550 Host unknown", "550 5.5.0 Requested action not taken: mailbox unavailable")
    others = ("5.1.0 - Unknown address error 550-'5.2.2 Mailbox Full'", "550 5.1.7 No such domain", "550 Rejected")
    assert tuple(filter(is_unknown_address, (*unknown, *others))) == unknown


def test_the_setting_replaces_the_providers_limit() -> None:
    assert account_limits.of_account("SMTP.gmail.com", "a@gmail.com", None) == (500, None)
    assert account_limits.of_account("smtp.gmail.com", "a@example.org", None) == (2000, None)
    assert account_limits.of_account("smtp.office365.com", "a@example.org", 70) == (70, 30)
    assert account_limits.of_account("mail.example.org", "a@gmail.com", None) == (None, None)
