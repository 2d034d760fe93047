"""Makes small attachments of real types from a random generator."""

from __future__ import annotations

import io
import zipfile
from random import Random

from PIL import Image
from reportlab.pdfgen.canvas import Canvas

_WORDS = "offer invoice customer delivery Grüße amount payment order the of and until 2027 € thanks".split()  # noqa: SIM905


def letter(chance: Random) -> bytes:
    return " ".join(chance.choices(_WORDS, k=chance.randint(150, 1500))).encode()


def old_letter(chance: Random) -> bytes:
    return letter(chance).decode().encode("cp1252")


def pdf(chance: Random) -> bytes:
    file = io.BytesIO()
    page = Canvas(file, invariant=True)
    for line in range(chance.randint(3, 30)):
        page.drawString(40, 800 - 20 * line, " ".join(chance.choices(_WORDS, k=10)))
    page.save()
    return file.getvalue()


def _picture(chance: Random, kind: str) -> bytes:
    size = chance.randint(40, 90), chance.randint(40, 90)
    file = io.BytesIO()
    Image.frombytes("RGB", size, chance.randbytes(3 * size[0] * size[1])).save(file, kind)
    return file.getvalue()


def jpeg(chance: Random) -> bytes:
    return _picture(chance, "JPEG")


def png(chance: Random) -> bytes:
    return _picture(chance, "PNG")


def zipped(chance: Random) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr(zipfile.ZipInfo("letter.txt"), letter(chance), zipfile.ZIP_DEFLATED)
        archive.writestr(zipfile.ZipInfo("scan.png"), png(chance), zipfile.ZIP_DEFLATED)
    return file.getvalue()


SAMPLES = {"txt": letter, "csv": old_letter, "pdf": pdf, "jpg": jpeg, "png": png, "zip": zipped}
