"""Inspects what this machine and its PostgreSQL offer, without starting a server. It takes a few milliseconds."""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.installation import in_image
from threefold.postgres.binaries import Binaries, installed_extensions, library_folder
from threefold.postgres.build import missing_options
from threefold.postgres.server.accepted_settings import rejected_settings
from threefold.recover.machine.lacks import Offer
from threefold.recover.machine.needs import PackageManager, for_complete_build, locales_in_use, preloaded_libraries
from threefold.storage.vault.server_record import ServerInstallation, ServerRecord

_ICU_LIBRARY: Final = re.compile(rb"libicui18n\.so\.(\d+)")
_VERSION_BYTES: Final = 4
_VERSION_TEXT_BYTES: Final = 20


def check_chosen(binaries: Binaries, settings: Mapping[str, str]) -> None:
    """Raise BadInput for a --set setting that the local PostgreSQL does not accept."""
    for name in rejected_settings(binaries, settings):
        raise BadInput(
            f"PostgreSQL {binaries.version} here does not accept {name} = {settings[name]!r}",
            hint="check the name and the value of --set; the setting's page in PostgreSQL's documentation has both",
        )


def inspect_offer(binaries: Binaries, record: ServerRecord) -> Offer:
    """Find out which of the locales, extensions, libraries and features that the record needs are on this machine.

    Raises BadInput if this PostgreSQL cannot replay the log, because it lacks the compression method of the WAL.
    """
    compression = record.value("wal_compression")
    if compression and rejected_settings(binaries, {"wal_compression": compression}):
        raise BadInput(
            f"the log contains pages compressed with {compression}, and PostgreSQL in {binaries.bin_dir} is built "
            f"without {compression}",
            hint=f"install a PostgreSQL {binaries.major} with {compression} as root, and try again:\n"
            + for_complete_build(binaries.major, _installer()),
        )
    try:
        extensions = installed_extensions(binaries)
    except NotFound:  # no pg_config: nothing is reported as missing
        extensions = None
    libraries = {*preloaded_libraries(record), *(name for each in record.databases for name in each.libraries)}
    has_library = library_test(binaries) if libraries else bool
    return Offer(
        binaries.version,
        binaries.major,
        extensions,
        missing_options=missing_options(binaries.bin_dir),
        # PostgreSQL checks the value of an lc_ setting by loading the locale.
        missing_locales=frozenset(
            name for name in locales_in_use(record) if rejected_settings(binaries, {"lc_monetary": name})
        ),
        missing_libraries=frozenset(name for name in libraries if not has_library(name)),
        installer=_installer(),
    )


def library_test(binaries: Binaries) -> Callable[[str], bool]:
    """Return a function that tells whether this PostgreSQL would find a shared library of a given name.

    Without pg_config that is unknown, and the function accepts every name.
    """
    try:
        folder = library_folder(binaries)
    except NotFound:
        return lambda _: True

    def has_library(name: str) -> bool:
        """Decide whether the library's file exists; one that this process may not see counts as existing."""
        path = folder / Path(name.replace("$libdir", str(folder)))
        try:
            return path.exists() or path.with_name(f"{path.name}.so").exists()
        except PermissionError:  # PostgreSQL's user may have the permission
            return True

    return has_library


def has_same_libraries(binaries: Binaries, old: ServerInstallation) -> bool:
    """Decide whether the C library and ICU have the same versions here as on the old server, where those are known."""
    name, version = platform.libc_ver()
    same_libc = old.libc in {"", version if name == "glibc" else "musl"}
    return same_libc and (not old.icu or old.icu == _icu_version(binaries, "und"))


def offers_all(offer: Offer, old: ServerInstallation) -> bool:
    """Decide whether this machine has every extension and locale that a database could use on the old server."""
    if offer.extensions is None or not offer.extensions.issuperset(old.extensions):
        return False
    with suppress(OSError, subprocess.SubprocessError):  # initdb lists the locales in the same way
        listed = subprocess.run(["/usr/bin/locale", "-a"], env={}, capture_output=True, timeout=20, check=True).stdout
        return set(os.fsdecode(listed).split()).issuperset(old.locales)
    return not old.locales


def _installer() -> PackageManager:
    """Find out how software is installed on this machine: with apt, with dnf, or by rebuilding Threefold's image."""
    if in_image():
        return PackageManager.IMAGE
    return PackageManager.DNF if shutil.which("dnf") and not shutil.which("apt-get") else PackageManager.APT


def _icu_version(binaries: Binaries, locale: str) -> str:
    """Return the version of ICU's collation for a locale, from the library that PostgreSQL uses; "" if unknown.

    ICU's function names contain its major version, which is read from the postgres program that links to it.
    """
    with (
        (binaries.bin_dir / "postgres").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as program,
    ):
        linked = _ICU_LIBRARY.search(program)
        major = linked[1].decode() if linked else ""
    try:
        collator, common = (ctypes.CDLL(f"lib{name}.so.{major}") for name in ("icui18n", "icuuc"))
        opened = getattr(collator, f"ucol_open_{major}")
        opened.restype = ctypes.c_void_p
        status = ctypes.c_int(0)
        handle = ctypes.c_void_p(opened(locale.encode(), ctypes.byref(status)))
        if status.value > 0 or not handle:
            return ""
        version = (ctypes.c_uint8 * _VERSION_BYTES)()
        text = ctypes.create_string_buffer(_VERSION_TEXT_BYTES)
        getattr(collator, f"ucol_getVersion_{major}")(handle, version)
        getattr(common, f"u_versionToString_{major}")(version, text)
        getattr(collator, f"ucol_close_{major}")(handle)
    except (OSError, AttributeError):
        return ""
    return text.value.decode()
