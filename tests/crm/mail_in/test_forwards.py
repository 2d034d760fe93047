"""Taking forwards apart, as mail programs write them."""

from __future__ import annotations

import pytest

from tests.support.crm.mail_samples import message
from threefold_crm.mail_in import forwards, html_view, parser

ADA, VERA = "Ada Okafor <ada@example.org>", "Vera Dahl <vera@example.com>"
TEXTS = {
    "gmail": f"---------- Forwarded message ---------\nFrom: {VERA}\nDate: Mon, Dec 28, 2026 at 9:00 AM\n"
    "Subject: Toner\nTo: <ada@example.org>\n\n\nIt leaks.\n\n\n-- \nAda Okafor, mine",
    "gmail, wrapped": "---------- Forwarded message ---------\nDe : Vera Dahl <\nvera@example.com>\n"
    "Date: lun. 28 déc. 2026\nSubject: Toner\n\nIt leaks.",
    "outlook": f"________________________________\nFrom: {VERA}\nSent: Monday, December 28, 2026 9:00\n"
    f"To: {ADA}\nSubject: Toner\n \nIt leaks.",
    "outlook, german": "-----Ursprüngliche Nachricht-----\nVon: Vera Dahl [mailto:vera@example.com]\n"
    "Gesendet: Montag, 28. Dezember 2026 09:00\nAn: Ada\nBetreff: Toner\n\nIt leaks.",
    "outlook, dutch": "Van: Vera Dahl <vera@example.com<mailto:vera@example.com>>\nVerzonden: 28 december 2026\n"
    "Aan: Ada\nOnderwerp: Toner\n\nIt leaks.",
    "outlook, chinese": f"发件人: {VERA}\n发送时间: 2026年12月28日\n收件人: Ada\n主题: Toner\n\nIt leaks.",
    "apple": f"> Début du message réexpédié :\n> \n> De: {VERA}\n> Objet: Toner\n> Date: 28 décembre 2026\n> \n"
    "> It leaks.\n\nAlso mine.",
    "iphone": f"Begin forwarded message:\n\n> From: {VERA}\n> Date: 28 December 2026\n> Subject: Toner\n>\n> It leaks.",
    "thunderbird": "-------- Mensaje reenviado --------\nAsunto: \tToner\nFecha: \tMon, 28 Dec 2026\n"
    f"De: \t{VERA}\nPara: \tada@example.org\n\n\n\nIt leaks.",
}
NAME = 'Vera Dahl &lt;<a href="mailto:vera@example.com">vera@example.com</a>&gt;'
HTML = {
    "gmail": f"<div>---------- Forwarded message ---------<br>From: <b>Vera Dahl</b> {NAME[10:]}<br>"
    "Date: Dec 28, 2026<br>Subject: Toner<br></div><br><br><div>It leaks.</div>",
    "outlook": f"<hr><div><p><b>From:</b> {NAME}<br><b>Sent:</b> 28 December 2026<br><b>To:</b> Ada<br>"
    "<b>Subject:</b> Toner<o:p></o:p></p></div><p>&nbsp;</p><p>It leaks.</p>",
    "apple": f"<blockquote type=cite><div>Begin forwarded message:</div><br><div><b>From: </b>{NAME}<br></div>"
    "<div><b>Subject: </b>Toner<br></div><br><div>It leaks.</div></blockquote>",
    "thunderbird": "<div>-------- Forwarded Message --------<table><tr><th>Subject: </th><td>Toner</td></tr>"
    f"<tr><th>Date: </th><td>28 Dec 2026</td></tr><tr><th>From: </th><td>{NAME}</td></tr></table><br>It leaks.</div>",
}


def check(raw: bytes) -> parser.Mail:
    [original] = forwards.originals(parser.parse(raw))
    assert (original.sender_name, original.sender) == ("Vera Dahl", "vera@example.com")
    assert (original.subject, original.text) == ("Toner", "It leaks.")
    assert original.remark.text.startswith("Mine.")
    return original


@pytest.mark.parametrize("program", TEXTS)
def test_the_original_in_a_text(program: str) -> None:
    files = [("margin.csv", "text/csv", b"1")]
    original = check(message(f"Mine.\n\n{TEXTS[program]}", sender=ADA, subject="Fwd: Toner, mine", files=files))
    assert (original.files, len(original.remark.files)) == ((), 1)
    assert ("mine" in original.remark.text) == ("mine" in TEXTS[program])


@pytest.mark.parametrize("program", HTML)
def test_the_original_in_html(program: str) -> None:
    check(raw := message("", html=f"<div>Mine.</div><br>{HTML[program]}", sender=ADA, subject="FW: Toner"))
    document = html_view.document_of(raw, forwarded_from="vera@example.com")
    assert ("It leaks." in document, "Mine." in document) == (True, False)


def test_the_original_as_an_attachment() -> None:
    inner = message("", html="<b>It leaks.</b>", sender=VERA, subject="Toner", files=[("a.txt", "text/plain", b"a")])
    original = check(raw := message("Mine.", sender=ADA, files=[("Toner.eml", "message/rfc822", inner)]))
    assert ([each.name for each in original.files], original.remark.files) == (["a.txt"], ())
    assert "<b>It leaks.</b>" in html_view.document_of(raw, forwarded_from="vera@example.com")


@pytest.mark.parametrize(
    ("subject", "text"),
    [
        ("Re: Toner", TEXTS["outlook"]),
        ("Fwd: Toner", f"My remarks are in red.\n\n{TEXTS['outlook']}"),
        ("Fwd: Toner", "Name: Vera\nAddress: vera@example.com\nSince: 2026\n\nShe called."),
    ],
)
def test_no_original_is_guessed(subject: str, text: str) -> None:
    assert forwards.originals(parser.parse(message(text, sender=ADA, subject=subject))) == []
