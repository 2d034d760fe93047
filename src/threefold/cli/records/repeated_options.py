"""The options that a printed command of `threefold records` has to repeat."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from threefold.cli.records.options import RecordsOptions
from threefold.cli.shared.find_settings import find_settings
from threefold.kernel.errors import BadInput


def command_options(given: RecordsOptions) -> str:
    """The options that the next command needs again, each after a blank."""
    words = ["--database", given.database] if given.database else []
    if given.role:
        words += ["--role", given.role]
    if given.config != _default_config():
        words += ["--config", str(given.config)]
    if given.passphrase_file:
        words += ["--passphrase-file", str(given.passphrase_file)]
    for file in given.share_file or ():
        words += ["--share-file", str(file)]
    return "".join(f" {shlex.quote(word)}" for word in words)


def _default_config() -> Path | None:
    try:
        return Path(os.environ.get("THREEFOLD_CONFIG") or find_settings(Path()))
    except BadInput:
        return None
