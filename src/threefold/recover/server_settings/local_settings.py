"""Replaces settings of the old server that this machine does not support. Pure.

Each change is a `SettingChange` with its reason and is reported to the user. Settings that the user gives with
``--set`` are never changed.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.output.sql_text import setting_list

PRELOADS: Final = ("shared_preload_libraries", "session_preload_libraries", "local_preload_libraries")
_SOCKET_FOLDERS: Final = ("/var/run/postgresql", "/tmp")  # noqa: S108 - Debian's default and PostgreSQL's own
_CERTIFICATE_FILES: Final = {"ssl_cert_file": "server.crt", "ssl_key_file": "server.key"}
OWN_CERTIFICATE: Final = "threefold-server.pem"  # in the data folder, with its key (tls_files.py)
DEFAULT_ADDRESSES: Final = {"listen_addresses": "localhost", "port": "5432"}
_LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})
_BUFFERS_SHARE: Final = 4  # a quarter of the memory, as PostgreSQL's documentation advises for a server of its own
_MEMORY_SHARE: Final = 0.8  # the largest share of the machine's memory that may be shared memory
MB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class SettingChange:
    """A setting that gets another value on this machine than on the old server, with the reason.

    ``why`` continues the note "NAME is VALUE here: ".
    """

    name: str
    value: str
    why: str

    def __str__(self) -> str:
        """Return the note that tells the user the setting's value on this machine, and the reason for it."""
        return f"{self.name} is {self.value or 'empty'} here: {self.why}"


@dataclass(frozen=True, slots=True)
class MachineChecks:
    """Checks of this machine, made for the user that PostgreSQL runs as."""

    readable: Callable[[str], bool]  # a relative path is in the data folder
    writable: Callable[[str], bool]  # gets the path of a folder
    has_library: Callable[[str], bool]
    has_group: Callable[[str], bool] = lambda _: True


def paths(settings: Mapping[str, str], machine: MachineChecks) -> Iterator[SettingChange]:
    """Yield changes for the settings that name files, folders or a group which are unusable on this machine.

    Such a file stayed on the old machine, or was behind a link, which a base backup skips. A missing certificate is
    replaced by `OWN_CERTIFICATE`.
    """
    if missing := [file for file in certificate_files(settings) if not machine.readable(file)]:
        why = (
            f"cannot read {missing[0]} on this machine, so TLS uses a self-signed certificate. Clients that check it "
            "(sslmode=verify-ca, verify-full) connect only when you have installed yours"
        )
        yield SettingChange("ssl_cert_file", OWN_CERTIFICATE, why)
        yield SettingChange("ssl_key_file", OWN_CERTIFICATE, "it is the key of that certificate")
    yield from _client_trust(settings, machine)
    for name in ("ssl_dh_params_file", "krb_server_keyfile"):
        file = settings.get(name, "")
        if file and not machine.readable(file.removeprefix("FILE:")):
            yield SettingChange(name, "", f"cannot read {file} on this machine")
    if (group := settings.get("unix_socket_group", "")) and not machine.has_group(group):
        yield SettingChange("unix_socket_group", "", f"this machine has no group {group}")
        yield SettingChange("unix_socket_permissions", "0700", "the group of PostgreSQL's user must not get its access")
    folder = settings.get("log_directory", "log")
    if _is_absolute(folder) and not machine.writable(folder):
        yield SettingChange("log_directory", "log", f"cannot write to {folder} on this machine")


def certificate_files(settings: Mapping[str, str]) -> list[str]:
    """List the paths of the server's certificate and key, if it uses TLS."""
    if not _is_on(settings.get("ssl", "off")):
        return []
    return [settings.get(name, default) for name, default in _CERTIFICATE_FILES.items()]


def stored_copy(path: str) -> str:
    """Return where a recovery puts its copy of an authority or a revocation list, relative to the data folder."""
    if _is_absolute(path) or ".." in PurePosixPath(path).parts:
        return "threefold-tls" + posixpath.normpath(f"/{path.lstrip('/')}")
    return path


def _client_trust(settings: Mapping[str, str], machine: MachineChecks) -> Iterator[SettingChange]:
    """Yield the changes for missing authorities and revocation lists. Without one of them, no certificate counts."""
    lost: list[str] = []
    for name in ("ssl_crl_file", "ssl_crl_dir", "ssl_ca_file"):
        path = settings.get(name, "")
        if not path:
            continue
        if name == "ssl_ca_file" and lost:
            yield SettingChange(name, "", f"no client certificate is accepted, because {lost[0]} may revoke it")
        elif machine.readable(path):
            continue
        elif machine.readable(stored_copy(path)):
            yield SettingChange(name, stored_copy(path), f"it is the stored copy of {path}, which this machine lacks")
        else:
            lost.append(path)
            yield SettingChange(name, "", f"cannot read {path} on this machine, so no client certificate is accepted")


def libraries(settings: Mapping[str, str], machine: MachineChecks) -> Iterator[SettingChange]:
    """Yield changes that remove the libraries which are not installed here from the preload settings.

    With them, PostgreSQL would not start, or would reject every client.
    """
    for name in PRELOADS:
        listed = setting_list(settings.get(name, ""))
        missing = [each for each in listed if not machine.has_library(each)]
        if missing:
            kept = ",".join(each for each in listed if each not in missing)
            yield SettingChange(
                name,
                kept,
                f"{', '.join(missing)} is not installed; install it, set {name} = '{','.join(listed)}', and restart",
            )


def addresses(settings: Mapping[str, str], here: Mapping[str, str], file: str = "") -> Iterator[SettingChange]:
    """Yield a change for the port, and one for listen_addresses, if old clients would not reach the new server.

    ``settings`` are the old server's, and ``here`` has the new values. ``file`` names the file in which the user can
    change the addresses, where ALTER SYSTEM is not the way.
    """
    settings = DEFAULT_ADDRESSES | dict(settings)
    old = settings["listen_addresses"]
    new = here["listen_addresses"]
    if set(setting_list(old)) - _LOOPBACK - set(setting_list(new)) and new != "*":
        option = shlex.quote(f"listen_addresses={old}")
        why = (
            f"the old server listened on {old}. To admit other machines: --set {option}, with this machine's addresses"
        )
        how = f"in {file}" if file else "with ALTER SYSTEM"
        yield SettingChange("listen_addresses", new, f"{why}; or change it {how}, and restart")
    if (port := settings["port"]) != here["port"]:
        yield SettingChange("port", here["port"], f"the old server had {port}; --port {port} keeps it")


def sockets(settings: Mapping[str, str], usable: Callable[[str], bool]) -> str:
    """Choose unix_socket_directories: the old server's folders that are usable here, or else a default folder.

    Returns "" if the old server had no sockets, or if no folder is usable.
    """
    value = settings.get("unix_socket_directories")
    wanted = setting_list(value) if value is not None else []
    if value is not None and not wanted:
        return ""
    kept = [each for each in wanted if usable(each)]
    return ",".join(kept) or next((each for each in _SOCKET_FOLDERS if usable(each)), "")


def is_exposed(settings: Mapping[str, str], folders: str, *, recorded: bool) -> bool:
    """Decide whether sockets in ``folders`` may admit local users who had no access to the old server's sockets.

    ``recorded`` says that ``settings`` include those of the old server's command line. Otherwise that command line may
    have switched the sockets off.
    """
    value = settings.get("unix_socket_directories")
    if value is None:
        return bool(folders) and not recorded
    return not set(setting_list(folders)) <= set(setting_list(value))


def memory(
    settings: Mapping[str, str], shared_bytes: int, *, machine_bytes: int, huge_bytes: int
) -> Iterator[SettingChange]:
    """Yield changes that reduce shared_buffers and relax huge_pages, if this machine has too little memory for them.

    ``shared_bytes`` is what PostgreSQL would allocate, and ``huge_bytes`` what is free in huge pages.
    """
    if shared_bytes > machine_bytes * _MEMORY_SHARE:
        reduced = max(machine_bytes // _BUFFERS_SHARE // MB, 1)
        yield SettingChange(
            "shared_buffers",
            f"{reduced}MB",
            f"PostgreSQL would need {shared_bytes // MB} MB of shared memory, and this machine has "
            f"{machine_bytes // MB} MB",
        )
        shared_bytes = reduced * MB
    if settings.get("huge_pages", "try").lower() == "on" and shared_bytes > huge_bytes:
        yield SettingChange(
            "huge_pages",
            "try",
            f"{huge_bytes // MB} MB are free in huge pages, and PostgreSQL needs {shared_bytes // MB} MB; "
            "see vm.nr_hugepages",
        )


def limits(settings: Mapping[str, str], primary: Mapping[str, str]) -> dict[str, str]:
    """Return the primary's value of each limit, such as max_connections, that ``settings`` lack or have too low.

    These limits have to be raised while the primary's log is replayed.
    """
    return {
        name: minimum
        for name, minimum in primary.items()
        if name not in settings or not settings[name].isdigit() or int(settings[name]) < int(minimum)
    }


def _is_absolute(path: str) -> bool:
    return PurePosixPath(path).is_absolute()


def _is_on(value: str) -> bool:
    """Decide whether PostgreSQL reads this value of a boolean setting as true."""
    return value.lower() in {"on", "true", "yes", "1", "t", "y", "tr", "tru", "ye"}
