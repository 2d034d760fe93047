"""Names the files on an SFTP store that Threefold cannot use, with the command that repairs them."""

from __future__ import annotations

import asyncio
import os
import posixpath
import shlex
from collections.abc import Sequence
from typing import Final

from threefold.health.checks.context import Context
from threefold.kernel.output.finding import Finding, Severity
from threefold.storage.stores.address import ServerAddress, server_address
from threefold.storage.stores.store import Trouble, Unknown, UnusablePath, obstacles_of

KIND: Final = "store-file"
_CONSEQUENCE: Final = "the other two stores work on, but this one may not help after a disaster"


async def check_stores(context: Context) -> list[Finding]:
    """Return a finding for each SFTP store that has an obstacle, or does not answer."""
    stores = context.parts.stores
    urls = {each.name: each.url for each in context.settings.store if not each.kind.is_bucket and each.name in stores}
    answers = await asyncio.gather(*(obstacles_of(stores[name]) for name in urls))
    findings = []
    for (name, url), found in zip(urls.items(), answers, strict=True):
        if isinstance(found, Unknown):
            findings.append(Finding(f"{KIND}/{name}", Severity.UNKNOWN, ""))
        elif found:
            findings.append(obstacle_finding(name, server_address(name, url), found))
    return findings


def obstacle_finding(store: str, address: ServerAddress, obstacles: Sequence[UnusablePath]) -> Finding:
    """Name a store's first obstacle. The remedy deletes nothing, and repairs wrong rights of all files at once."""
    first = obstacles[0]
    path = _for_shell(first.path, address)
    if first.trouble is Trouble.MISPLACED:
        command = f"mv -T --backup=numbered {path} {path}~"
    elif first.trouble is Trouble.IMMUTABLE:
        command = f"chattr -i -a {path}"
    else:
        denied = [each.path for each in obstacles if each.trouble in {Trouble.UNREADABLE, Trouble.UNWRITABLE}]
        top = _for_shell(posixpath.commonpath(denied), address)
        command = f"chown -hR {shlex.quote(address.user)} {top} && chmod -R u+rwX {top}"
    others = " (and further entries)" if len(obstacles) > 1 else ""
    cause = f"store {store}: {path} {first.trouble.value}{others}"
    remedy = f"run as root on {address.host}: {command}"
    return Finding(f"{KIND}/{store}", Severity.WARNING, cause, remedy, _CONSEQUENCE, subject=f"store {store}")


def _for_shell(path: str, address: ServerAddress) -> str:
    """Quote a path of the server. What a terminal would change is written as the shell's escapes."""
    home = "" if path.startswith("/") else f"~{address.user}/"
    if path.isprintable() and "`" not in path:
        return home + shlex.quote(path)
    characters = (chr(byte) if _is_plain(byte) else f"\\x{byte:02x}" for byte in os.fsencode(path))
    return f"{home}$'{''.join(characters)}'"


def _is_plain(byte: int) -> bool:
    return bytes([byte]).isalnum() or byte in b"/._-"
