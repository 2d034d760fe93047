"""Derives the service of a storage server from its options."""

from __future__ import annotations

from pathlib import Path

from threefold.host.process_table import PROCESSES, Role
from threefold.host.systemd.roles import service_name
from threefold.host.systemd.units import Service
from threefold.kernel.errors import BadInput
from threefold.storage.server.access_key_file import from_file
from threefold.storage.server.server_process import ServeConfig, tls_context


def storage_service(
    name: str,
    data: Path,
    listen: str,
    credentials: Path,
    tls_cert: Path | None,
    tls_key: Path | None,
    *,
    allow_http: bool,
    min_free: int | None,
) -> Service:
    """Describe the systemd service for `threefold storage serve` with these options.

    Raises BadInput or Refused for options with which the server would not start.
    """
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise BadInput(f"invalid address {listen!r}: it must be HOST:PORT", hint="for example 127.0.0.1:9101")
    from_file(credentials)
    tls_context(ServeConfig(data, host.strip("[]"), tls_cert=tls_cert, tls_key=tls_key, allow_http=allow_http))
    given = {"--credentials": credentials, "--tls-cert": tls_cert, "--tls-key": tls_key}
    files = {option: path.absolute() for option, path in given.items() if path}  # a renewal may change a link
    options = {"--data": data, "--listen": listen, "--min-free": min_free, **files}
    words = [word for option, value in options.items() if value is not None for word in (option, str(value))]
    process = PROCESSES[Role.STORAGE]
    return Service(
        name=service_name(Role.STORAGE, name),
        description=f"Threefold {process.description} ({name})",
        arguments=(*process.arguments, *words, *(["--allow-http"] if allow_http else [])),
        reads=tuple(files.values()),
        folders=(data,),
        port=int(port),
    )
