"""The parser of incoming e-mail: character sets, broken messages, files, quotations and messages of programs."""

from __future__ import annotations

import base64
import random

import pytest

from tests.support.crm.mail_samples import delivery_report, message
from tests.support.waiting import processor_budget
from threefold_crm.mail_in import html_text, parser, quotes
from threefold_crm.mail_in.automatic_mail import Category
from threefold_crm.mail_in.parser import parse
from threefold_crm.model.field_validation import validate_new
from threefold_crm.model.record_types import RECORD_TYPES

HEAD = b"From: Carla <carla@example.com>\nSubject: Printer\n"
GERMAN = "Grüße aus Köln, das Gerät kostet 20 €."
RUSSIAN = "Здравствуйте, принтер не печатает уже третий день. Помогите, пожалуйста."
JAPANESE = "こんにちは。プリンターが動きません。よろしくお願いします。"
CHINESE = "您好，打印机无法工作，请尽快联系我们。朱镕基"  # noqa: RUF001


def single(content_type: str, body: bytes) -> bytes:
    return HEAD + f"Content-Type: {content_type}\n\n".encode() + body


def multipart(subtype: str, *parts: bytes) -> bytes:
    mark = f"b{len(b''.join(parts))}".encode()
    body = b"".join(b"--" + mark + b"\n" + part + b"\n" for part in parts)
    return (
        b"Content-Type: multipart/" + subtype.encode() + b"; boundary=" + mark + b"\n\n" + body + b"--" + mark + b"--"
    )


@pytest.mark.parametrize(
    ("text", "codec", "label"),
    [
        (GERMAN, "cp1252", "iso-8859-1"),
        (GERMAN, "iso8859-15", "ISO-8859-15"),
        (GERMAN, "utf-8", "iso-8859-1"),
        (GERMAN, "utf-8", "us-ascii"),
        (GERMAN, "cp1252", "utf-8"),
        (GERMAN, "cp1252", "unknown-8bit"),
        (GERMAN, "cp1252", "zlib"),
        (GERMAN, "cp1252", ""),
        (GERMAN, "utf-16", "utf-16"),
        (GERMAN, "utf-7", "utf-7"),
        (RUSSIAN, "koi8-r", "koi8-r"),
        (RUSSIAN, "cp1251", ""),
        (RUSSIAN, "cp1251", "utf-8"),
        (JAPANESE, "iso2022_jp", "iso-2022-jp"),
        (JAPANESE, "iso2022_jp", ""),
        (JAPANESE, "cp932", "x-sjis"),
        (JAPANESE, "cp932", ""),
        (CHINESE, "gbk", "gb2312"),
        ("안녕하세요", "cp949", "ks_c_5601-1987"),
    ],
)
def test_text_is_decoded_whatever_its_label(text: str, codec: str, label: str) -> None:
    raw = HEAD + f'Content-Type: text/plain; charset="{label}"\nContent-Transfer-Encoding: BASE64 \n\n'.encode()
    assert parse(raw + base64.encodebytes(text.encode(codec))).text == text


def test_one_damaged_byte_does_not_spoil_the_other_letters() -> None:
    assert parse(single("text/plain; charset=utf-8", GERMAN.encode() + b"\xc3")).text == GERMAN + "\ufffd"


@pytest.mark.parametrize(
    ("header", "subject"),
    [
        (b"=?utf-8?Q?Gr=C3?=\n =?UTF-8?Q?=BC=C3=9Fe?= aus =?iso-8859-1?B?S/Zsbg?=", "Grüße aus Köln"),
        ("Grüße".encode(), "Grüße"),
        ("Grüße".encode("latin-1"), "Grüße"),
        (b"=?x-none?q?Gr=FC=DFe?=", "Grüße"),
        (b"=?utf-8?q?a=0D=0ABcc:_x@example.com=00?=", "a Bcc: x@example.com"),
        (b"a\x00b\x1b[0m", "ab[0m"),
    ],
)
def test_a_subject_is_one_line_of_text(header: bytes, subject: str) -> None:
    assert parse(b"From: a@example.com\nSubject: " + header + b"\n\nText").subject == subject


@pytest.mark.parametrize(
    ("header", "name", "address"),
    [
        ('"Müller, Jörg" <Joerg@Example.com>', "Müller, Jörg", "joerg@example.com"),
        ("Müller, Jörg <joerg@example.com>", "Müller, Jörg", "joerg@example.com"),
        ("joerg@example.com (Jörg)", "Jörg", "joerg@example.com"),
        ("boss@example.org <other@example.com>", "boss@example.org", "other@example.com"),
        ("=?utf-8?q?=3Cboss=40example.org=3E?= <other@example.com>", "<boss@example.org>", "other@example.com"),
        ("a@example.com, b@example.com", "", "a@example.com"),
        ("Jörg <jörg@müller.example>", "Jörg", "jörg@müller.example"),
        ("root", "root", ""),
    ],
)
def test_sender(header: str, name: str, address: str) -> None:
    mail = parse(f"From: {header}\n\nText".encode())
    assert (mail.sender_name, mail.sender) == (name, address)


def test_recipients_keep_their_names_and_an_invalid_one_hides_no_other() -> None:
    cc = 'Roth, Hanna <H@example.com>; x@@y, Team: "Haan, P" <p@example.com>, j@example.com (Jörg);, h@example.com'
    mail = parse(f"To: undisclosed-recipients:;\nCc: {cc}\n".encode() + HEAD)
    assert mail.to == ()
    assert mail.cc == (("Roth, Hanna", "h@example.com"), ("Haan, P", "p@example.com"), ("Jörg", "j@example.com"))
    many = [f"{'a' * 60}{number}@{'b' * 40}.example.com" for number in range(90)]
    assert {each.address for each in parse(f"Cc: {', '.join(many)}\n".encode() + HEAD).cc} < set(many)


@pytest.mark.parametrize(
    "raw",
    [
        b"From carla@example.com Tue Nov 24 10:00:00 2026\n" + HEAD + b"\nText",
        b"\xef\xbb\xbf\n" + HEAD + b"\nText",
        b"X-Filter: a line that\nwas not folded\n" + HEAD + b"\nText",
        b"From : carla@example.com\nSubject : Printer\n\nText",
        HEAD + b"Text",
        HEAD + b"\nT\x00e\x07xt",
        single("multipart/mixed", b"Text"),
        single("multipart/mixed; boundary=missing", b"Text"),
        single("multipart/mixed; boundary=b", b"--b\n\nText"),
        single("nonsense", b"Text"),
    ],
)
def test_broken_messages_keep_sender_subject_and_text(raw: bytes) -> None:
    mail = parse(raw)
    assert (mail.sender, mail.subject, mail.text, mail.finding) == ("carla@example.com", "Printer", "Text", None)


def test_html_becomes_text_with_its_links() -> None:
    html = """<!DOCTYPE html><html><head><title>T</title><script/>
        <meta charset="iso-8859-2"><style>p {color: red}</style></head>
        <body onload="alert(1)"><!-- <p>hidden</p> --><script>alert("<p>")</script><p>Łódź &amp; <b>more</b>,
        1 < 2</p><div>See <a title="a>b" href="https://example.com/?a=1&amp;b=2">this page</a>,<br>
        <a href="javascript:alert(1)">that</a> and <a href="https://example.com/">example.com</a></div>
        <ol><li>one<li>two</ol><table><tr><td>a</td><td>b</td></tr></table><pre>x\n  y</pre>
        <img src=x onerror=alert(1) alt="Screenshot">"""
    assert parse(single("text/html", html.encode("iso8859-2"))).text == (
        "Łódź & more, 1 < 2\n\nSee this page <https://example.com/?a=1&b=2>,\nthat and example.com\n"
        "1. one\n2. two\n\na | b\n\nx\n  y\n\n[Screenshot]"
    )


def test_flowed_lines_are_joined() -> None:
    body = b"One long \nline.\n From here\n> quoted \n> text\nend\n-- \nCarla"
    assert parse(single("text/plain; format=flowed", body)).text == (
        "One long line.\nFrom here\n> quoted text\nend\n-- \nCarla"
    )
    assert parse(single("text/plain; format=Flowed; delsp=yes", b"Zu \nsammen")).text == "Zusammen"


def test_nested_parts_give_one_text_and_all_files() -> None:
    forwarded = b"From: x@example.com\nSubject: =?utf-8?q?Pr=C3=BCfung_1/2?=\n" + multipart("mixed", b"\nInner \xff")
    picture = b"Content-Type: image/png\nContent-ID: <1>\nContent-Transfer-Encoding: base64\n\niVBORw=="
    related = multipart("related", b"Content-Type: text/html\n\n<p>HTML</p>", picture)
    mail = parse(
        HEAD
        + multipart(
            "mixed",
            multipart("alternative", b"\nPlain", related),
            b"Content-Disposition: attachment; filename*0*=utf-8''Gr%C3%BC; filename*1*=%C3%9Fe.txt\n\nA file",
            b'Content-Type: application/octet-stream; name="=?utf-8?B?w6QucGRm?="\n\n%PDF',
            b"Content-Type: message/rfc822\n\n" + forwarded,
            b"Content-Type: application/ms-tnef\n\nx\x9f>",
            b"Content-Disposition: attachment; filename=nothing.txt\n\n",
            b"\nAfter the files",
        )
    )
    assert mail.text == "Plain\n\nAfter the files"
    assert [(each.name, each.media_type, each.data) for each in mail.files] == [
        ("image.png", "image/png", b"\x89PNG"),
        ("Grüße.txt", "text/plain", b"A file"),
        ("ä.pdf", "application/pdf", b"%PDF"),
        ("Prüfung 1-2.eml", "message/rfc822", forwarded),
        ("winmail.dat", "application/vnd.ms-tnef", b"x\x9f>"),
    ]
    assert "Outlook's own format" in mail.notes[0]
    assert mail.notes[1] == "The file nothing.txt is empty."


@pytest.mark.parametrize("plain", [b"", b"Please use a program that shows HTML."])
def test_html_replaces_a_plain_text_without_content(plain: bytes) -> None:
    html = b"Content-Type: text/html\n\nThe printer in the second office does not print."
    assert parse(HEAD + multipart("alternative", b"\n" + plain, html)).text.startswith("The printer")


def test_messages_beyond_the_limits_of_structure_are_kept_whole() -> None:
    deep = b"\nText"
    for _ in range(30):
        deep = multipart("mixed", deep)
    wide, tall = multipart("mixed", *[b"\nText"] * 600), b"\n" * 2**21
    for body, reason in ((deep, "20 levels"), (wide, "500 parts"), (tall, "2,000,000 lines")):
        mail = parse(HEAD + body)
        assert (mail.finding.category, mail.sender) == (Category.UNREADABLE, "carla@example.com")
        assert reason in mail.finding.reason
        assert mail.files[0].data == mail.raw == HEAD + body


def test_long_text_and_a_long_subject_are_kept() -> None:
    text = "\n".join(f"line {number}" for number in range(5000))
    mail = parse(message(text))
    assert len(mail.text) == parser.MAX_TEXT_LENGTH
    assert mail.text.endswith("[The whole text is in the file message.txt.]")
    assert [(each.name, each.data.decode()) for each in mail.files] == [("message.txt", text)]
    mail = parse(message("Text", subject="word " * 60 + "end"))
    assert (len(mail.subject), mail.text) == (200, "word " * 60 + "end\n\nText")


def test_files_over_25_mib_are_refused_and_the_text_is_kept() -> None:
    half = b"Content-Type: application/zip\n\n" + b"x" * (parser.MAX_FILES_SIZE // 2)
    assert len(parse(HEAD + multipart("mixed", b"\nText", half, half)).files) == 2
    for last in (half + b"x", half + b"x" * 2**24):
        mail = parse(HEAD + multipart("mixed", b"\nText", half, last))
        assert (mail.finding.category, mail.text, mail.files) == (Category.TOO_LARGE, "Text", ())
        assert len(mail.raw) == parser.HEAD_SIZE


def test_the_fingerprint_ignores_the_way_of_delivery() -> None:
    raw = message(Message_ID="<same@example.com>", sender="a@example.com")
    again = b"From a@example.com Tue\nReceived: by other\nDelivered-To: b@example.org\n" + raw.replace(b"\r", b"")
    assert parse(raw).fingerprint == parse(again + b"\n").fingerprint != parse(raw + b"more").fingerprint
    assert (
        parse(b"Received: 1\n" + HEAD + b"\nYes").fingerprint != parse(b"Received: 2\n" + HEAD + b"\nYes").fingerprint
    )


OLD = "> Please restart it.\n>\n> Emil\n> Support"
QUOTED = [
    f"On Tue, Nov 24, 2026 at 10:00 AM Support <\nsupport@example.org> wrote:\n\n{OLD}",
    f"Am Di., 24. Nov. 2026 um 10:00 Uhr schrieb Support <support@example.org\n>:\n\n{OLD}",
    f"Am 24.11.26 um 10:00 schrieb Support:\n{OLD}",
    f"Le mar. 24 nov. 2026 à 10:00, Support <support@example.org> a\nécrit\xa0:\n\n{OLD}",
    f"El mar, 24 nov 2026 a las 10:00, Support (<support@example.org>)\nescribió:\n\n{OLD}",
    f"Support <support@example.org> schrieb am Di., 24. Nov. 2026,\n10:00:\n\n{OLD}",
    f"> On 24 Nov 2026, at 10:00, Support <support@example.org> wrote:\n> \n{OLD}",
    "-----Original Message-----\nFrom: Support\nSent: Tuesday\nSubject: Printer\n\nPlease restart it.",
    "-----Ursprüngliche Nachricht-----\nVon: Support\n\nPlease restart it.",
    "________________________________\nVon: Support\nGesendet: Dienstag\nAn: Carla\nBetreff: Printer\n\nRestart it.",
    "De\xa0: Support\nEnvoyé\xa0: mardi\nÀ\xa0: Carla\nObjet\xa0: Printer\n\nPlease restart it.",
    "De: Support\nEnviado el: martes\nPara: Carla\nAsunto: Printer\n\nPlease restart it.",
]


@pytest.mark.parametrize("quoted", QUOTED)
def test_earlier_messages_are_split_off(quoted: str) -> None:
    assert quotes.split(f"That helped.\n\n{quoted}", "Printer", has_references=True) == ("That helped.", quoted)


@pytest.mark.parametrize("after", ["That helped.", "-- \nCarla"])
def test_text_below_the_quotation_stays(after: str) -> None:
    assert quotes.split(f"Hello\n\n{QUOTED[0]}\n\n{after}", "Re: x", has_references=False) == (
        f"Hello\n\n{after}",
        QUOTED[0],
    )


@pytest.mark.parametrize(
    ("subject", "text"),
    [
        ("Re: x", "On 24 Nov 2026, Support wrote:\n> Which model?\nThe 300.\n> Since when?\nSince Monday."),
        ("Re: x", "On 24 Nov 2026, Support wrote:\n> Which model?\nThe 300."),
        ("Re: x", f"My answers are below.\n\n{QUOTED[7]}\nI did."),
        ("Re: x", QUOTED[0]),
        ("Re: x", "See this.\n\n---------- Forwarded message ---------\nFrom: A\nDate: Tue\nSubject: x\n\nText"),
        ("Re: x", "See this.\n\n> Anfang der weitergeleiteten Nachricht:\n> \n> Von: A\n> Text"),
        ("WG: x", f"See this.\n\n{QUOTED[9]}"),
        ("A new issue", "The console shows:\n> error 5"),
    ],
)
def test_inline_replies_and_forwards_stay_whole(subject: str, text: str) -> None:
    assert quotes.split(text, subject, has_references=False) == (text, "")


@pytest.mark.parametrize(
    "quoted",
    [
        (
            '<div><div>On Tue, Nov 24, 2026 Support &lt;<a href="mailto:s@example.org">s@example.org'
            "</a>&gt; wrote:</div><blockquote>Please restart it.<br><blockquote>Older</blockquote></blockquote></div>"
        ),
        (
            '<hr><div id="divRplyFwdMsg"><b>From:</b> Support<br><b>Sent:</b> Tuesday<br><b>Subject:</b> x</div>'
            "<p>Please restart it.</p>"
        ),
    ],
)
def test_quotations_in_html_are_split_off(quoted: str) -> None:
    mail = parse(b"In-Reply-To: <a@b>\n" + single("text/html", f"<div>That helped.</div><br>{quoted}".encode()))
    assert mail.text == "That helped."
    assert "Please restart it." in mail.quoted


@pytest.mark.parametrize(
    ("header", "category"),
    [
        ("Auto-Submitted: Auto-Replied (vacation)", Category.AUTOMATIC),
        ("X-Autoreply: yes", Category.AUTOMATIC),
        ("X-Auto-Response-Suppress: All", Category.AUTOMATIC),
        ("Return-Path: <>", Category.AUTOMATIC),
        ("Precedence: auto_reply", Category.AUTOMATIC),
        ("Subject: Automatische Antwort: Printer", Category.AUTOMATIC),
        ("Precedence: bulk", Category.BULK),
        ("List-Id: <news.example.com>", Category.BULK),
        ("X-Spam-Flag: YES", Category.SPAM),
        ("Authentication-Results: mx; spf=pass; dmarc=fail", Category.SPAM),
        ("From: root", Category.NO_SENDER),
        ("Auto-Submitted: no", None),
        ("Subject: Out of office hours nobody answers", None),
    ],
)
def test_messages_of_programs_are_recognised(header: str, category: Category | None) -> None:
    finding = parse(f"{header}\n".encode() + HEAD + b"\nText").finding
    assert (finding and finding.category) == category


def test_some_people_get_no_receipt_and_a_form_names_its_user() -> None:
    assert parse(message()).accepts_receipt
    assert not parse(message(X_Auto_Response_Suppress="DR, OOF, AutoReply")).accepts_receipt
    mail = parse(message(sender="Web <no-reply@example.com>", Reply_To="Carla <carla@example.com>"))
    assert (mail.sender, mail.accepts_receipt, mail.finding) == ("carla@example.com", False, None)


def test_reports_name_the_message_and_the_reason() -> None:
    bounce = parse(delivery_report("<1@example.org>", "gone@example.com")).bounce
    assert (bounce.failed, bounce.message_id, bounce.recipient) == (True, "<1@example.org>", "gone@example.com")
    assert bounce.reason == "550 5.1.1 Recipient address rejected: User unknown"
    assert not parse(delivery_report("<1@example.org>", "gone@example.com", "delayed")).bounce.failed
    text = "  gone@example.com\n    550 No such user\n\n------ This is a copy ------\nMessage-ID: <1@example.org>"
    bounce = parse(message(text, sender="Mailer-Daemon@example.org", subject="Mail delivery failed")).bounce
    assert (bounce.failed, bounce.message_id, bounce.reason) == (True, "<1@example.org>", "550 No such user")
    assert not parse(message(text, sender="Mailer-Daemon@example.org", subject="Warning: delayed")).bounce.failed
    forwarded = b"Content-Type: message/rfc822\n\n" + delivery_report("<1@example.org>", "gone@example.com")
    assert parse(HEAD + multipart("mixed", b"\nWhy?", forwarded)).finding is None


@pytest.mark.parametrize("piece", ["<a ", '<a b="', "<!--", "<style", "<", "&#1", "<td>", "<blockquote>x", "<a href= "])
def test_time_for_html_is_linear(piece: str) -> None:
    with processor_budget(30):
        html_text.to_text(piece * 30_000)


def test_time_for_parameters_is_bounded() -> None:
    with processor_budget(30):
        assert parse(HEAD + multipart("mixed", *[b'Content-Type: text/plain; a="' + b";" * 7900 + b"\n\nx"] * 50)).text


PIECES = [b"\0", b"\n", b"\n\n", b"\r", b"\xff\xfe", b"=?utf-7?q?+2AA-?=", b"=?utf-16?b?2A?=", b"(" * 900, b'"', b";"]
PIECES += [b"*0*=", b"*=x''%ff", b"<", b">", b"--", b"&#xD800;", b"\xc2\x85", b"\xe2\x80\xa8", b"@", b"\x1b$B", b" "]


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 12))])
def test_any_mutation_gives_values_that_the_records_accept(seed: int) -> None:
    chance = random.Random(seed)
    originals = [
        message(f"{GERMAN}\n\n{QUOTED[0]}", subject=f"Re: {GERMAN}", sender="Jörg <j@example.com>"),
        message(sender="a@example.com", files=[("Grüße.png", "image/png", b"\x89PNG")], References="<a@b> <c@d>"),
        single("text/html; charset=koi8-r", f"<p>{RUSSIAN}<a href='https://x'>y</a></p>".encode("koi8-r")),
        delivery_report("<1@example.org>", "gone@example.com"),
    ]
    for _ in range(1500):
        raw = bytearray(chance.choice(originals))
        for _ in range(chance.randint(1, 6)):
            at = chance.randrange(len(raw) + 1)
            raw[at : at + chance.choice([0, 0, 1, 30])] = chance.choice([*PIECES, chance.randbytes(3)])
        mail = parse(bytes(raw))
        assert not (mail.finding and mail.finding.category is Category.UNREADABLE), raw
        contact = {"full_name": mail.sender_name or "x", "email": mail.sender}
        validate_new(RECORD_TYPES["contacts"], contact)
        validate_new(RECORD_TYPES["tasks"], {"subject": mail.subject or "x", "body": mail.text})
        texts = [mail.quoted, mail.message_id, *mail.references, *mail.recipients, *mail.notes, repr(mail.bounce)]
        texts += [mail.finding.reason if mail.finding else "", *(each.name + each.media_type for each in mail.files)]
        assert b"\0" not in "".join(texts).encode(), raw
