"""Recognises a folder of settings, keys or code. No row refers to its files, so it needs no `references`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

_NAMES: Final = frozenset({"addons", "conf", "conf.d", "config", "configuration", "etc", "plugins", "settings"})
_SETTINGS: Final = frozenset({"cfg", "cnf", "conf", "env", "ini", "properties", "toml", "yaml", "yml"})
_KEYS_AND_CODE: Final = frozenset({"crt", "key", "pem", "php", "py", "rb"})
# Add-ons have many of these, but they can also be uploads.
_UNDECIDED: Final = frozenset({"css", "example", "js", "json", "md", "po", "pot", "pyc", "scss", "xml"})
_SAMPLE_FILES: Final = 200


def holds_settings(original: Path, content: Path | None = None) -> bool:
    """Decide by the folder's place, its name, or the types of most of its first files. Blocks.

    ``content`` has the files, if they are elsewhere than at the ``original`` path, as in a drill.
    """
    if original.is_relative_to("/etc") or original.name.lower() in _NAMES:
        return True
    endings = (name.rpartition(".")[2].lower() for name in islice(_file_names(content or original), _SAMPLE_FILES))
    votes = [each in _SETTINGS | _KEYS_AND_CODE for each in endings if each not in _UNDECIDED]
    return 2 * sum(votes) > len(votes)


def _file_names(folder: Path) -> Iterator[str]:
    """Yield the names of the files in the first folders at and below ``folder``."""
    for _, _, names in islice(os.walk(folder), _SAMPLE_FILES):
        yield from names
