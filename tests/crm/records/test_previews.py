"""A preview holds only the pixels of a picture, upright and small. Anything else has no preview."""

from __future__ import annotations

import io
import random

import pytest
from PIL import Image, JpegImagePlugin, PngImagePlugin

from tests.support.crm.sent_files import SCRIPT, SVG, picture
from threefold_crm.records.previews import LARGE, SMALL, preview


def opened(data: bytes) -> Image.Image:
    made = preview(data, SMALL)
    assert made is not None
    return Image.open(io.BytesIO(made), formats=["WEBP"]).convert("L")


@pytest.mark.parametrize(
    ("format_", "mode"),
    [
        *(("PNG", mode) for mode in ("RGB", "RGBA", "P", "1", "LA")),
        *(("JPEG", mode) for mode in ("RGB", "L", "CMYK")),
        *(("GIF", "P"), ("WEBP", "RGB"), ("BMP", "RGB")),
    ],
)
def test_common_pictures_are_reduced(format_: str, mode: str) -> None:
    small = opened(picture((960, 600), format_, mode))
    assert small.size == (480, 300)
    assert small.crop((0, 0, 200, 300)).getextrema()[1] < 20  # type: ignore[operator]
    assert small.crop((280, 0, 480, 300)).getextrema()[0] > 235  # type: ignore[operator]


def test_grey_of_16_bits_keeps_its_brightness() -> None:
    data = io.BytesIO()
    Image.new("I;16", (900, 900), 2**15).save(data, "PNG")
    assert opened(data.getvalue()).getpixel((5, 5)) == pytest.approx(128, abs=3)


@pytest.mark.parametrize("mode", ["RGB", "CMYK"])
def test_a_photo_is_turned_upright_and_loses_its_metadata(mode: str) -> None:
    exif = Image.Exif()
    exif.update({0x0112: 6, 0x010E: "where I live"})  # orientation, description
    photo = picture((960, 600), "JPEG", mode, exif=exif)
    small = opened(photo)
    assert small.size == (300, 480)
    assert small.getpixel((290, 10)) == pytest.approx(0, abs=20), "the left half is now at the top"
    assert b"where I live" not in (preview(photo, SMALL) or b"")


def test_a_script_in_a_picture_is_not_in_its_preview() -> None:
    text = PngImagePlugin.PngInfo()
    text.add_text("comment", SCRIPT.decode())
    made = preview(picture(pnginfo=text) + SCRIPT, SMALL)
    assert made is not None
    assert b"script" not in made


def test_other_files_and_huge_pictures_have_no_preview() -> None:
    huge = picture((6000, 6000), mode="1")
    assert len(huge) < 100_000
    many_scans = picture(format_="JPEG", progressive=True) + b"\xff\xda" * 300
    for data in (SVG, SCRIPT, b"%PDF-1.7", picture()[:200], picture(format_="TIFF"), huge, many_scans):
        assert preview(data, SMALL) is None


def declared(jpeg: bytes, width: int, height: int) -> bytes:
    """A JPEG of 16 by 16 pixels with another size in its header. The decoder fills the rest with grey."""
    frame = b"\xff\xc0\x00\x11\x08"
    assert frame + b"\x00\x10" * 2 in jpeg
    return jpeg.replace(frame + b"\x00\x10" * 2, frame + height.to_bytes(2) + width.to_bytes(2))


def test_a_panorama_is_decoded_at_a_reduced_size(monkeypatch: pytest.MonkeyPatch) -> None:
    decoded = []
    monkeypatch.setattr(JpegImagePlugin.JpegImageFile, "load_end", lambda image: decoded.append(image.size))
    assert preview(declared(picture((16, 16), "JPEG"), 20_000, 3000), LARGE) is not None
    assert decoded == [(2500, 375)]


def test_a_photo_with_a_scan_for_each_colour_has_the_lower_limit() -> None:
    """The decoder keeps the whole picture until the last scan."""
    start, _, rest = picture((16, 16), "JPEG").partition(b"\xff\xda")
    one_colour = start + b"\xff\xda\x00\x08\x01\x01\x00\x00\x3f\x00" + rest[12:]
    assert preview(one_colour, SMALL) is not None
    assert preview(declared(one_colour, 8000, 8000), SMALL) is None


def test_damaged_pictures_raise_no_error() -> None:
    rng = random.Random(17)
    for format_ in ("PNG", "JPEG", "GIF", "WEBP", "BMP"):
        whole = picture((40, 30), format_)
        for _ in range(40):
            data = bytearray(whole)
            data[rng.randrange(min(len(data), 200))] = rng.randrange(256)
            made = preview(bytes(data), SMALL)
            assert made is None or made.startswith(b"RIFF")
