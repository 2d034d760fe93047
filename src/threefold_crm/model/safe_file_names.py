"""Cleans the name and the media type of a file, which its sender chose. Pure.

They lose the characters that could break a header or form a path. Script and style sheet types are replaced, because
files are served from the CRM's own origin and a page could execute them.
"""

from __future__ import annotations

import re
from typing import Final

_MEDIA_TYPE: Final = re.compile(r"[a-z0-9][a-z0-9!#$&^_.+-]{0,60}/[a-z0-9][a-z0-9!#$&^_.+-]{0,100}")
_EXECUTABLE_TYPE: Final = re.compile(r"script|css")  # JavaScript has a dozen media types
_UNSAFE_CHARACTERS: Final = re.compile(r'[\x00-\x1f\x7f"\\/:*?<>|\u200e\u200f\u202a-\u202e\u2066-\u2069]+')


def safe_name(name: str) -> str:
    """A file name that is valid on any system.

    It has no path, no control or text direction characters, and at most 200 characters.
    """
    bare = _UNSAFE_CHARACTERS.sub("_", name.replace("\\", "/").rpartition("/")[2]).strip(" ._")
    stem, dot, ending = bare.rpartition(".")
    if len(bare) > 200 and dot and len(ending) <= 20:
        return f"{stem[: 199 - len(ending)]}.{ending}"
    return bare[:200] or "file"


def safe_type(media_type: str) -> str:
    """The media type without parameters, or application/octet-stream if it is invalid or executable."""
    bare = media_type.partition(";")[0].strip().lower()
    return bare if _MEDIA_TYPE.fullmatch(bare) and not _EXECUTABLE_TYPE.search(bare) else "application/octet-stream"
