"""What the verbs of `threefold records` share: the database option, moments, and options for printed commands."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from datetime import datetime, tzinfo
from pathlib import Path
from typing import Annotated
from zoneinfo import ZoneInfo

import typer

from threefold.cli.find_settings import find_settings
from threefold.cli.options import KeyOptions
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.records.moments import parse_moment

Database = Annotated[
    str | None, typer.Option(help="The application's database. Default: the one in the settings.", metavar="NAME")
]


def local_moment(text: str) -> datetime:
    """Parse a moment. A time without a zone is one of this machine. Raises BadInput."""
    now = SystemClock().now()
    return parse_moment(text, now, _local_zone() or now.astimezone().tzinfo)


def _local_zone() -> tzinfo | None:
    """The local zone with its daylight saving rules: the offset of last week may differ from today's."""
    with suppress(OSError, ValueError, KeyError):
        if "TZ" in os.environ:
            return ZoneInfo(os.environ["TZ"].removeprefix(":"))
        with Path("/etc/localtime").open("rb") as file:
            return ZoneInfo.from_file(file)
    return None


def command_options(given: KeyOptions, database: str | None) -> str:
    """The options that the next command needs again, each after a blank."""
    words = ["--database", database] if database else []
    if given.config != _default_config():
        words += ["--config", str(given.config)]
    if given.passphrase_file:
        words += ["--passphrase-file", str(given.passphrase_file)]
    for file in given.share_files or ():
        words += ["--share-file", str(file)]
    return "".join(f" {shlex.quote(word)}" for word in words)


def _default_config() -> Path | None:
    try:
        return Path(os.environ.get("THREEFOLD_CONFIG") or find_settings(Path()))
    except BadInput:
        return None
