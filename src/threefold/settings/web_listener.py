"""The address and the certificate of the plan's server or the console."""

from __future__ import annotations

import socket
from pathlib import Path

from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.desk_section import DeskSection
from threefold.settings.sections.web_sections import WebServer
from threefold.ui.web import web_server


def listener_of(section: WebServer, address: str, *, or_free_port: bool = False) -> socket.socket:
    """Open the listening socket of a web server.

    Raises BadInput for an address that needs TLS, and Refused if it is in use.
    """
    web_server.check_address(address, type(section).model_fields["listen"].default)
    if not (is_loopback(address) or section.tls_certificate or section.behind_proxy):
        raise BadInput(
            f"cannot listen on {address} without TLS: the link and the pages would be sent unencrypted",
            hint=f"set tls_certificate and tls_key in {_name(section)}; behind a proxy with TLS, set behind_proxy and "
            "public_url",
        )
    return web_server.listen(address, or_free_port=or_free_port)


def certificate_of(section: WebServer | DeskSection, folder: Path) -> tuple[Path, Path] | None:
    """The certificate and its key; relative paths start at ``folder``. Raises BadInput if they cannot be used."""
    if section.tls_certificate is None:
        return None
    key = section.tls_key or section.tls_certificate
    files = folder / section.tls_certificate.expanduser(), folder / key.expanduser()
    return web_server.check_certificate(files, _name(section))


def _name(section: WebServer | DeskSection) -> str:
    return f"[{type(section).__name__.removesuffix('Section').lower()}]"
