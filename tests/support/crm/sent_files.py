"""Pictures and multipart forms for tests of files."""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import Any

from PIL import Image

BOUNDARY = "a-boundary-for-tests"
MULTIPART = f"multipart/form-data; boundary={BOUNDARY}"
SCRIPT = b"<script>document.title = 'the script ran'</script>"
SVG = b'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">' + SCRIPT + b"</svg>"


def picture(size: tuple[int, int] = (800, 500), format_: str = "PNG", mode: str = "RGB", **options: Any) -> bytes:
    """A picture whose left half is black and whose right half is white."""
    image = Image.new("L", size, 255)
    image.paste(0, (0, 0, size[0] // 2, size[1]))
    result = io.BytesIO()
    image.convert(mode).save(result, format_, **options)
    return result.getvalue()


def multipart(fields: Mapping[str, str], files: Sequence[tuple[str, bytes]] = ()) -> bytes:
    """A form of the type `MULTIPART`. ``files``: names and contents."""
    parts = [(f'name="{name}"', text.encode()) for name, text in fields.items()]
    for name, data in files:
        media_type = "image/png" if name.endswith(".png") else "application/octet-stream"
        parts.append((f'name="file"; filename="{name}"\r\nContent-Type: {media_type}', data))
    encoded = [
        f"--{BOUNDARY}\r\nContent-Disposition: form-data; {about}\r\n\r\n".encode() + data + b"\r\n"
        for about, data in parts
    ]
    return b"".join([*encoded, f"--{BOUNDARY}--\r\n".encode()])
