"""Character sets of browsers, transfer encodings, winmail.dat, and signed and encrypted messages."""

from __future__ import annotations

import base64
import random
import struct
from datetime import UTC, datetime

import compressed_rtf
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from tests.support.crm.mail_samples import message
from tests.support.waiting import processor_budget
from threefold_crm.mail_in.parser import Mail, parse

HEAD = b"From: carla@example.com\n"
UNCHECKED = "The message has a digital signature, which the CRM did not check."


def part(content_type: str, body: bytes, encoding: str = "") -> bytes:
    headers = f"Content-Type: {content_type}\nContent-Transfer-Encoding: {encoding or 'base64'}\n\n"
    return HEAD + headers.encode() + (body if encoding else base64.encodebytes(body))


def files(mail: Mail) -> dict[str, bytes]:
    return {each.name: each.data for each in mail.files}


@pytest.mark.parametrize(
    ("label", "data", "text"),
    [
        ("ISO-2022-JP", b"\x1b$B-!G<4||b\x1b(I1\x1b(B", "①納期髙ｱ"),
        ("x-euc-jp", b"\xad\xa1\xc7\xbc", "①納"),
        ("shift_jis", b"\x87\x40", "①"),
        ("gb_2312-80", b"\x80\xe9\x46", "€镕"),
        ("cn-big5", b"\xa3\xe1\xf9\xd8\x9d\xef", "€裏嘅"),
        ("windows-949", b"\x8c\x63", "똠"),
        ("iso-8859-11", b"\xa1\x85", "ก…"),
        ("latin_1", b"\x80", "€"),
        ("cp-850", b"\x81", "ü"),
        ("iso-2022-kr", "안녕".encode("iso2022_kr"), "안녕"),
    ],
)
def test_supersets_are_read_in_text_subject_and_file_name(label: str, data: bytes, text: str) -> None:
    subject = f"Subject: =?{label}?b?{base64.b64encode(data).decode()}?=\n".encode()
    mail = parse(subject + part(f"text/plain; charset={label}", data))
    assert (mail.subject, mail.text, mail.notes) == (text, text, ())
    assert files(parse(part(f"image/png; name*={label}''%{data.hex('%')}", b"x"))) == {text: b"x"}


@pytest.mark.parametrize(
    ("label", "encoding", "data", "text", "note"),
    [
        ("iso-2022-cn", "7bit", b"a \x1b$)A\x0e=;;;\x0f b", "a \ufffd b", "could not be read"),
        ("iso-2022-jp", "7bit", b"\x1b$B)!G<\x1b(B", "\ufffd納", "could not be read"),
        ("x-unknown", "8bit", b"K\xf6ln", "Köln", "letters may be wrong"),
        ("utf-8", "base64", b"SGVsb", "", "could not be read"),
        ("utf-8", "base64", b"This is not it.", "", "could not be read"),
        ("utf-8", "base64", b"Hi\n\nMy printer is broken.", "", "could not be read"),
        ("utf-8", "base64", b"QUJD" * 19 + b"\n--\n" + b"QUJD" * 19, "", "could not be read"),
        ("utf-8", "base64", b"QUJD" * 19 + b"\n--\nQUJDRA==\n", "", "could not be read"),
        ("utf-8", "x-gzip64", b"H4sIAAAA", "", "could not be read"),
    ],
)
def test_unread_text_has_a_note_and_keeps_its_bytes(
    label: str, encoding: str, data: bytes, text: str, note: str
) -> None:
    mail = parse(part(f"text/plain; charset={label}", data, encoding))
    assert (mail.text, list(files(mail).values()), mail.finding) == (text, [data], None)
    assert note in mail.notes[0]


def test_a_checksum_in_a_footer_after_padding_is_not_base64() -> None:
    assert parse(part("text/plain", b"SGk=\n-- \nScanned:\n" + b"3f78" * 10, "base64")).text == "Hi"


def test_a_footer_of_one_word_after_a_short_line_is_not_base64() -> None:
    assert parse(part("text/plain", b"QUJD" * 19 + b"\nQUJD\n-- \nAcme\n", "base64")).text == "ABC" * 20


@pytest.mark.parametrize(
    ("encoding", "data"),
    [
        ("x-uuencode", b")-#@R,3,@:U=H\n`"),
        ("UUE", b"\r\nbegin 644 m\r\n)-#@R,3,@:U=HM\r\n\r\nend\r\n"),
        ('"Base64";', b"NDgyMTM=\nIGtXaA==\n\nScanned for viruses"),
        ("quoted printable", b"48213=20= \nkWh"),
        ("8-bit", b"48213 kWh"),
    ],
)
def test_transfer_encodings(encoding: str, data: bytes) -> None:
    assert files(parse(part("text/csv; name=m", data, encoding))) == {"m": b"48213 kWh"}


def test_a_uuencoded_file_is_taken_out_of_the_text() -> None:
    mail = parse(message("We\nbegin 700 metres from the\nend\nbegin 644 meter.txt\n)-#@R,3,@:U=H\n`\nend"))
    assert (mail.text, files(mail)) == ("We\nbegin 700 metres from the\nend", {"meter.txt": b"48213 kWh"})


def attribute(level: int, id_: int, value: bytes) -> bytes:
    return struct.pack("<BII", level, id_, len(value)) + value + struct.pack("<H", sum(value) % 2**16)


def mapi(level: int, tag: int, value: bytes) -> bytes:
    """One property, after a named one."""
    named = struct.pack("<I16sII4sI", 0x80000003, b"", 1, 2, b"x", 7)
    data = struct.pack("<I", 2) + named + struct.pack("<III", tag, 1, len(value)) + value + bytes(-len(value) % 4)
    return attribute(level, 0x69003 if level == 1 else 0x69005, data)


def attached(name: bytes, data: bytes) -> bytes:
    return attribute(2, 0x69002, bytes(14)) + attribute(2, 0x18010, name + b"\0") + attribute(2, 0x6800F, data)


def winmail(*attributes: bytes) -> bytes:
    return b"\x78\x9f\x3e\x22\1\0" + attribute(1, 0x69007, struct.pack("<Q", 1251)) + b"".join(attributes)


def from_outlook(data: bytes, text: str = "") -> Mail:
    return parse(message(text, files=[("ATT00001.dat", "application/octet-stream", data)]))


RTF = rb"{\rtf1\ansicpg1252{\fonttbl{\f1\fcharset204 Arial;}}{\*\generator x}K\'f6ln {\f1\'c4\'e0}\par\u8364?\{}"
NESTED = winmail(
    attached("Счёт.txt".encode("cp1251"), b"1"),
    attached(b"LONGNA~1.PDF", b"2") + mapi(2, 0x3707001F, "Long näme.pdf\0".encode("utf-16le")),
    attached(b"Order", b""),
    mapi(2, 0x3701000D, bytes(16) + winmail(mapi(1, 0x1000001E, b"Inner\0"), attached(b"inner.txt", b"3"))),
)


def test_winmail_gives_its_files_and_those_of_an_attached_message() -> None:
    mail = from_outlook(NESTED, "Text")
    assert files(mail) == {"Счёт.txt": b"1", "Long näme.pdf": b"2", "Order.txt": b"Inner", "inner.txt": b"3"}
    assert (mail.text, mail.notes, mail.files[1].media_type) == ("Text", (), "application/pdf")


def test_the_text_in_winmail_is_shown_once() -> None:
    text = "Köln Да\n€{"
    html = b"<p>K&ouml;ln \xc4\xe0<br>&euro;{"
    for body in ((0x1000001F, text.encode("utf-16le")), (0x10130102, html), (0x10090102, compressed_rtf.compress(RTF))):
        data = winmail(mapi(1, *body))
        assert [from_outlook(data, outer).text for outer in ("", text, "Footer")] == [text, text, f"Footer\n\n{text}"]


@pytest.mark.parametrize(
    "rest",
    [attached(b"b", b"cut off")[:-5], mapi(1, 0x10090102, b"no RTF"), attribute(1, 0x78008, b"IPM.Contact\0")],
    ids=["cut", "text", "contact"],
)
def test_winmail_stays_if_only_a_part_of_it_is_read(rest: bytes) -> None:
    data = winmail(attached(b"a", b"1"), rest)
    mail = from_outlook(data)
    assert files(mail) == {"a": b"1", "winmail.dat": data}
    assert "could not read all of it" in mail.notes[0]


def streamed(*pieces: bytes) -> bytes:
    """SignedData with indefinite lengths and without signers."""
    start = bytes.fromhex("3080 06092a864886f70d010702 a080 3080 020101 3100 3080 06092a864886f70d010701 a080 2480")
    return (
        start + b"".join(b"\x04\x84" + len(each).to_bytes(4) + each for each in pieces) + bytes(6) + b"\x31" + bytes(7)
    )


def test_packed_files_beyond_a_limit_stay_packed() -> None:
    deep, signed = b"x", b"\nText"
    for _ in range(6):
        deep, signed = winmail(attached(b"a", deep)), part("application/pkcs7-mime", streamed(signed))
    many = winmail(attached(b"a", b"1") * 300)
    with processor_budget(30):
        for mail, reason in (
            (from_outlook(deep), "5 levels"),
            (parse(signed), "5 levels"),
            (from_outlook(winmail(attached(b"a", many) * 2)), "500 parts"),
            (from_outlook(winmail(attribute(1, 0x69003, struct.pack("<III", 1, 0x1003, 2**31)))), "100,000 fields"),
            (from_outlook(winmail(mapi(1, 0x1000001E, b"x" * 4_000_001))), "bytes of text"),
        ):
            assert reason in mail.notes[0]
            assert mail.finding is None
            assert mail.files[-1].name in ("winmail.dat", "smime.p7m")


def test_damage_in_a_packed_file_never_costs_the_message() -> None:
    chance = random.Random(1)
    body = winmail(mapi(1, 0x10090102, compressed_rtf.compress(RTF, compressed=False)))
    for original in (NESTED, body, streamed(b"\nTe", b"xt")) * 150:
        data = bytearray(original)
        data[chance.randrange(len(data))] = chance.randrange(256)
        assert parse(part("application/pkcs7-mime", bytes(data[: chance.randrange(3 * len(data))]))).finding is None


def test_smime_is_read_if_signed_and_named_if_encrypted() -> None:
    key, name, day = rsa.generate_private_key(65537, 2048), x509.Name.from_rfc4514_string("CN=C"), datetime.now(UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day).sign(key, hashes.SHA256())
    inner = message("Text", files=[("a.pdf", "application/pdf", b"%PDF")])
    signer = pkcs7.PKCS7SignatureBuilder().set_data(inner).add_signer(certificate, key, hashes.SHA256())
    opaque = signer.sign(Encoding.DER, [])
    for raw in (
        part("application/x-pkcs7-mime", opaque),
        part("application/octet-stream; name=smime.p7m", streamed(inner[:50], inner[50:])),
        HEAD + signer.sign(Encoding.SMIME, [pkcs7.PKCS7Options.DetachedSignature]),
    ):
        mail = parse(raw)
        assert (mail.sender, mail.text, mail.notes) == ("carla@example.com", "Text", (UNCHECKED,))
        assert files(mail)["a.pdf"] == b"%PDF"
    assert files(parse(message(files=[("a.xml.p7m", "application/pkcs7-mime", opaque)]))) == {"a.xml.p7m": opaque}
    assert files(parse(part("application/pkcs7-mime; name=a.pdf.p7m", opaque))) == {"a.pdf.p7m": opaque}
    secret = pkcs7.PKCS7EnvelopeBuilder().set_data(inner).add_recipient(certificate).encrypt(Encoding.DER, [])
    for data, note in ((secret, "is encrypted"), (opaque[:200], "could not be read")):
        mail = parse(part("application/pkcs7-mime", data))
        assert (mail.text, files(mail)) == ("", {"smime.p7m": data})
        assert note in mail.notes[0]


def test_pgp_in_the_text() -> None:
    armor = "-----BEGIN PGP {0}-----\n\niQEz\n-----END PGP {0}-----".format
    mail = parse(
        message(f"-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\nText\n- - one\n{armor('SIGNATURE')}\nPS")
    )
    assert (mail.text, mail.notes) == ("Text\n- one\n\nPS", (UNCHECKED,))
    mail = parse(message(f"Hello\n{armor('MESSAGE')}"))
    assert (mail.text, files(mail)) == ("Hello", {"encrypted.asc": armor("MESSAGE").encode()})
    assert "is encrypted" in mail.notes[0]
