"""The address and the certificate of the plan's server or the console, and the console's folder."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

from threefold.assembly.settings.desk import Desk
from threefold.assembly.settings.web import Console, WebServer
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_loopback
from threefold.ui.web import server

STATE_DIR: Final = Path("/var/lib/threefold")


def listener_of(section: WebServer, address: str, *, or_free_port: bool = False) -> socket.socket:
    """Open the listening socket of a web server.

    Raises BadInput for an address that needs TLS, and Refused if it is in use.
    """
    server.check_address(address, type(section).model_fields["listen"].default)
    if not (is_loopback(address) or section.tls_certificate or section.behind_proxy):
        raise BadInput(
            f"cannot listen on {address} without TLS: the link and the pages would be sent unencrypted",
            hint=f"set tls_certificate and tls_key in {_name(section)}; behind a proxy with TLS, set behind_proxy and "
            "public_url",
        )
    return server.listen(address, or_free_port=or_free_port)


def certificate_of(section: WebServer | Desk, folder: Path) -> tuple[Path, Path] | None:
    """The certificate and its key; relative paths start at ``folder``. Raises BadInput if they cannot be used."""
    if section.tls_certificate is None:
        return None
    key = section.tls_key or section.tls_certificate
    files = folder / section.tls_certificate.expanduser(), folder / key.expanduser()
    return server.check_certificate(files, _name(section))


def console_folder_of(section: Console, settings_folder: Path, config: Path | None) -> Path:
    """Return the folder in which the console keeps its links, jobs and copies.

    ``config`` is the settings file of the console's one system, or None for all systems in ``settings_folder``.
    """
    if section.folder is not None:
        return settings_folder / section.folder.expanduser()
    name = local_files.CONSOLE
    if config is not None and config.stem != Path(local_files.SETTINGS).stem:
        name += f"-{config.stem}"
    return (STATE_DIR if settings_folder.is_relative_to("/etc") else settings_folder) / name


def copies_folder(console_folder: Path, system: str) -> Path:
    return console_folder.absolute() / "copies" / system


def _name(section: WebServer | Desk) -> str:
    return f"[{type(section).__name__.lower()}]"
