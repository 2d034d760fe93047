"""Quotations, bounces and mail that a rule passed on are recognised by their shape, and customers' words are not."""

from __future__ import annotations

import pytest

from tests.support.crm.database import crm
from tests.support.crm.mail_samples import OWN, deliver, delivery_report, message
from threefold_crm.mail_in.automatic_mail import Category
from threefold_crm.mail_in.parser import Mail, parse

US = f"Support <{OWN}>"
CARLA = "carla@example.com"
DUTCH = f"Van: {US}\nVerzonden: maandag 21 december 2026 14:02\nAan: Carla\nOnderwerp: Printer\n\nRestart it."


def reply(text: str, subject: str = "Re: Printer") -> Mail:
    return parse(message(text, sender=CARLA, subject=subject, To=US, In_Reply_To="<1@example.org>"))


@pytest.mark.parametrize(
    "quoted",
    [
        DUTCH,
        DUTCH.replace("\n", "\n\n"),
        DUTCH.replace("\n", "", 3),
        f"De : {US}\n À : Carla\n Envoyé le : Lundi 21 décembre 2026 14h02\n Objet : Other\n\nRestart it.",
        f"Date: Mon, 21 Dec 2026 14:02:00 +0100\nSubject: Printer\nFrom: {OWN}\nTo: {CARLA}\n\nRestart it.",
        "----- 原始邮件 -----\n发件人\uff1aEmil\n时间\uff1a2026年12月21日 14:02\n收件人\uff1aC\n主题\uff1aPrinter\n\nx",
        f"2026年12月21日(月) 14:02 {US}:\n> Restart it.",
        f"{US} wrote:\n> Restart it.",
        "Pada 21/12/26 14.02, Support menulis:\n> Restart it.",
        f"ma 21. jouluk. 2026 klo 14.02 Support\n<{OWN}> kirjoitti:\n\nRestart it.",
    ],
)
def test_a_quotation_is_folded_and_the_lines_above_it_stay(quoted: str) -> None:
    for own in ("Thanks.", "Hi\nVisit: 22.12.2026 10:00", f"Hi\nMail: <{CARLA}>\nPhone: 1", "Hi\nFrom: Bonn"):
        for gap in ("\n", "\n\n"):
            mail = reply(own + gap + quoted)
            assert (mail.text, mail.quoted) == (own, quoted)


@pytest.mark.parametrize(
    "text",
    [
        f"My data.\n\nName: Carla\nMail: {CARLA}\nBought: 21.12.2026 14:02\nProduct: Printer\n\nPlease call.",
        "My data.\n\nOrder: 17\nBought: 21.12.2026 14:02\nShop: Bonn\nProduct: Printer\n\nPlease call.",
        "My trip.\n\nVan: Utrecht\nDatum: 21-12-2026 14:02\nNaar: Bonn\nPrijs: 20\n\nPlease refund it.",
        "It failed again.\nThe log of 21.12.2026 14:02 shows:\n> error 5",
        f"Hello.\nOn 21.12.2026 at 14:02 I wrote this to {OWN}:\nPlease call.",
        f"I got this:\n\n{DUTCH}\n\nIs it from you?",
        f"Zie mijn antwoorden hieronder.\n\n{DUTCH} Gedaan.",
        f"Hallo,\n\n{DUTCH}\n\nGedaan.",
        "From my dealer.\n\nFrom: shop@example.net\nSent: Monday\nTo: Carla\nSubject: Toner\n\nIt is sold out.",
    ],
)
def test_a_customers_own_words_are_not_folded(text: str) -> None:
    assert reply(text).text == text


def test_a_forward_with_an_unknown_prefix_stays_whole() -> None:
    assert not reply(f"See this.\n\n{DUTCH.replace(US, 'Shop <shop@example.net>')}", "Továbbítás: Printer").quoted


RETURNED = f"\n\nReceived: by mx\nFrom: {OWN}\nTo: gone@example.com\nCc: {CARLA}\nMessage-ID: <1@example.org>\n\nText"


@pytest.mark.parametrize(
    ("sender", "path", "text"),
    [
        ("postmaster@example.com", "<MAILER-DAEMON@mx.example.com>", "gone@example.com.\n\n550 5.1.1 unknown"),
        ("postmaster@example.com", "<>", "送信できませんでした。<gone@example.com>"),
        ("postmaster@example.com", None, f"Kysy: help@example.com\nTuntematon: gone@example.com{RETURNED}"),
        ("gateway@example.com", "<>", f"{OWN} -> gone@example.com: 550 5.1.1 okänd"),
        ("MAILER-DAEMON", None, "gone@example.com"),
    ],
)
def test_a_bounce_in_free_text_names_its_recipient(sender: str, path: str | None, text: str) -> None:
    mail = parse(message(text, sender=sender, subject="Virhe", Return_Path=path))
    assert (mail.finding.category, mail.bounce.recipients) == (Category.BOUNCE, ("gone@example.com",))
    assert mail.bounce.headers.get("cc") == (CARLA if RETURNED in text else None)


def test_a_report_with_several_recipients_or_without_fields() -> None:
    raw = delivery_report("<1@example.org>", "gone@example.com")
    more = b"Original-Envelope-Id: e1\n\nFinal-Recipient: rfc822; late@example.com\nAction: delayed\nFinal-R"
    bounce = parse(raw.replace(b"\nFinal-R", more)).bounce
    assert (bounce.recipients, bounce.status, bounce.envelope_id) == (("gone@example.com",), "5.1.1", "e1")
    empty = raw[: raw.index(b"Reporting-MTA")] + raw.partition(b"User unknown")[2]
    assert parse(b"X-Failed-Recipients: gone@example.com\n" + empty).bounce.recipients == ("gone@example.com",)


def test_an_administrator_is_a_server_only_with_the_shape_of_a_report() -> None:
    report, admin = "gone@example.com\n550 5.1.1 unknown", "System Administrator <administrator@example.com>"
    for subject, text in (("Undeliverable: Printer", report), ("Virhe", report + RETURNED)):
        assert parse(message(text, sender=admin, subject=subject)).bounce.recipients == ("gone@example.com",)
    for sender, subject, text in (
        ("Pat Moss <administrator@example.com>", "Undeliverable: Printer", report),
        (admin, "Undeliverable: Order", report.replace("example.com", "example.org")),
        (admin, "Mail not delivered", f"Our colleague cannot reach you: {report}"),
        (admin, "Invoice", f"Send it to billing@example.com.\n550 Main Street{RETURNED}"),
    ):
        assert parse(message(text, sender=sender, subject=subject)).finding is None


@pytest.mark.parametrize("sender", [CARLA, "postmaster@example.com", "Pat Moss <postmaster@example.com>"])
def test_a_person_who_writes_about_a_failed_delivery_is_not_set_aside(sender: str) -> None:
    for subject, text in (
        ("Your server", "Mail to orders@example.org gets 550 5.1.1 unknown. Please repair it."),
        ("Parcel not delivered", "Where is it? Write to pat@example.com."),
        ("Fwd: Undeliverable: Order", "orders@example.org\n550 5.1.1 unknown"),
    ):
        assert parse(message(text, sender=sender, subject=subject)).finding is None


def test_an_absence_is_not_a_failed_delivery() -> None:
    text = "Olen lomalla. pat@example.com, 550 Main Street"
    assert (
        parse(message(text, subject="Poissa: Not delivered", Return_Path="<>")).finding.category is Category.AUTOMATIC
    )


def by_rule(owner: str, text: str = "Text", **more) -> bytes:
    return message(text, **{"X_MS_Exchange_Inbox_Rules_Loop": owner, "Auto_Submitted": "auto-generated", **more})


def forward(owner: str, author: str, subject: str = "Printer") -> bytes:
    text = f"________________\nFrom: {author}\nSent: 21 December 2026 14:02\nTo: Info\nSubject: {subject}\n\nText"
    return by_rule(owner, text, sender=owner, subject=f"FW: {subject}", X_Auto_Response_Suppress="All")


@pytest.mark.asyncio
async def test_mail_that_a_rule_passes_on_becomes_an_issue_without_a_loop() -> None:
    info, other = "info@example.org", "other@example.net"
    gmail = {"X_Forwarded_To": OWN, "Return_Path": "<info+caf_=support=example.org@example.org>"}
    async with crm(wait=60) as desk:
        for raw, customer, receipt in (
            (by_rule(OWN, sender=CARLA, Resent_From=OWN), CARLA, True),
            (by_rule(info, sender=CARLA, Resent_From=info, In_Reply_To="<x@example.org>"), CARLA, False),
            (forward(info, f"Roth, Carla [mailto:{CARLA}]"), CARLA, False),
            (forward(OWN, f"Jörg <{CARLA}<mailto:{CARLA}>>"), CARLA, False),
            (forward(other, CARLA), other, False),
            (message(sender=CARLA, To=info, **gmail), CARLA, True),
            (message(sender=CARLA, To=info, X_Sieve_Redirected_From=info), CARLA, True),
        ):
            filed = await deliver(desk.database, raw)
            assert (filed.outcome, filed.receipt) == ("issue", receipt), raw
            assert (await desk.get("contacts", filed.contact_id))["email"] == customer
        for raw in (
            by_rule(CARLA, sender=CARLA),
            by_rule(f"{CARLA},{OWN}", sender=CARLA, Resent_From=OWN),
            by_rule(OWN, Resent_From=OWN, Auto_Submitted="auto-replied"),
            by_rule(other, sender=OWN, Resent_From=other),
            forward(other, US),
            forward(info, CARLA, "Automatisch antwoord: Printer"),
            forward(info, "mailer-daemon@example.com"),
        ):
            assert (await deliver(desk.database, raw)).outcome == "set aside", raw
