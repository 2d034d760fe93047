"""Previews of pictures. A preview is a new picture that Pillow encodes from the pixels of the file.

So it contains nothing else from the file: no script, no metadata. The content decides whether a file is a picture, not
its name or media type. Previews are made for each request and stored nowhere, so an erasure leaves none behind.
"""

from __future__ import annotations

import io
from typing import Final

MEDIA_TYPE: Final = "image/webp"
SMALL: Final = 480  # pixels of the longer side
LARGE: Final = 1600
_FORMATS: Final = ("PNG", "JPEG", "GIF", "WEBP", "BMP")
_MAX_PIXELS: Final = 25_000_000  # a decoded pixel takes up to four bytes
_MAX_WEBP_PIXELS: Final = 13_000_000  # its decoder holds several copies
_MAX_SIDE: Final = 30_000
_MAX_JPEG_SCANS: Final = 200  # the decoder passes over the whole picture for each scan
_START_OF_SCAN: Final = b"\xff\xda"
_MAX_PHOTO_PIXELS: Final = 64_000_000  # a JPEG with one scan is decoded at a reduced size


def preview(data: bytes, side: int) -> bytes | None:
    """A picture of at most ``side`` pixels each way, turned upright. None if the file is no picture or too large."""
    try:
        return _encode(data, side)
    except Exception:  # noqa: BLE001 - decoders report damaged files with errors of many types
        return None


def _encode(data: bytes, side: int) -> bytes | None:
    from PIL import Image, ImageOps  # noqa: PLC0415 - only processes that show pictures load the library

    file = io.BytesIO(data)
    with Image.open(file, formats=_FORMATS) as picture:
        limit = _MAX_WEBP_PIXELS if picture.format == "WEBP" else _MAX_PIXELS
        if picture.format in {"JPEG", "MPO"}:
            if not picture.info.get("progressive") and _scan_has(len(picture.getbands()), data, file.tell()):
                limit = _MAX_PHOTO_PIXELS
            elif data.count(_START_OF_SCAN) > _MAX_JPEG_SCANS:
                return None
        if picture.width * picture.height > limit or max(picture.size) > _MAX_SIDE:
            return None
        longer = max(picture.size)
        picture.draft(None, (picture.width * side // longer or 1, picture.height * side // longer or 1))
        small: Image.Image = picture
        if picture.mode.startswith("I"):  # 16 bits of grey
            small = picture.point(lambda value: value / 256)
        if small.mode not in {"RGB", "RGBA", "L"}:
            small = small.convert("RGBA" if picture.has_transparency_data else "RGB")
        small.thumbnail((side, side))
        upright = ImageOps.exif_transpose(small)
    upright.info.clear()
    result = io.BytesIO()
    upright.save(result, "WEBP", quality=85, method=1)
    return result.getvalue()


def _scan_has(colours: int, data: bytes, end: int) -> bool:
    """Whether the JPEG scan whose header ends at ``end`` has all colours. If not, the decoder keeps every pixel."""
    length = 6 + 2 * colours
    return data.endswith(_START_OF_SCAN + length.to_bytes(2), 0, end - length + 2)
