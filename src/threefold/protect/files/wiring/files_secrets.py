"""Finds what a set of files must leave out, so that no store has a store's access key.

A holder of the master key and of one store would otherwise gain the other two.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import systems_folder
from threefold.protect.files.sources.file_source import excluding
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import SECRET_FILES

_KEY_OF_INIT: Final = local_files.reference(local_files.MASTER_KEY)
_SECRET_FOLDERS: Final = (local_files.SECRETS, local_files.KEYS, local_files.STORAGE)
_FOLDERS_OF_INIT: Final = (*_SECRET_FOLDERS, local_files.RUN, local_files.LOGS)
# Such as S4.secret, shop.S4.secret, and the draft .S4.secret.new.
_NEW_KEY_FILES: Final = tuple(
    form.format(ending)
    for ending in dict.fromkeys(SECRET_FILES.values())
    for form in ("S[0-9]*.{}", "*.S[0-9]*.{}", ".*S[0-9]*.{}.new")
)
_KEYS_VALID_S: Final = 0.1
_MIN_KEY_BYTES: Final = 16  # a shorter key can be part of any text


def withheld(settings: Settings, files: FileSet, root: Path) -> list[str]:
    """The outermost paths below ``root``, relative to it, that have Threefold's secrets and are not excluded."""
    excluded = excluding(files.exclude)
    paths = _in_set(_own_paths(settings), files, root) - {Path()}
    outermost = (each for each in paths if paths.isdisjoint(each.parents))
    return sorted(str(each) for each in outermost if not excluded(bytes(each)))


def all_excluded(settings: Settings, files: FileSet, root: Path) -> tuple[str, ...]:
    """The set's patterns, one for each `withheld` path, and those for the keys of future stores.

    `store replace` writes a key before the settings name it, and so before a running agent can know it.
    """
    secret = [Path("/", glob.escape(each)) for each in withheld(settings, files, root)]
    for folder in sorted(_in_set([settings.folder.absolute() / local_files.SECRETS], files, root)):
        secret += [Path("/", glob.escape(str(folder)), name) for name in _NEW_KEY_FILES]
    return *files.exclude, *map(str, secret)


def _in_set(paths: Iterable[Path], files: FileSet, root: Path) -> set[Path]:
    """Those of the absolute ``paths`` that a scan of the set would find, relative to its ``root``."""
    forms = {form for each in paths for form in _forms(each)}
    tops = {Path(top): Path(os.path.realpath(root / top)) for top in ("", *files.follow)}
    return {top / each.relative_to(real) for top, real in tops.items() for each in forms if each.is_relative_to(real)}


def store_keys(settings: Settings) -> dict[bytes, str]:
    """Text by which a file with a store's secret key is recognised, with the store's name."""
    found: dict[bytes, str] = {}
    for store in settings.store:
        if lacks_credentials(settings, store):  # reading its empty secret would log a warning
            continue
        with suppress(ThreefoldError):
            reference, variables = store.secret, store.kind.secret_variables
            keys = [settings.secret(reference)] if reference else [os.environ.get(each, "") for each in variables]
            lines = map(_distinctive_line, keys)
            found |= {each: store.name for each in lines if len(each) >= _MIN_KEY_BYTES}
    return found


def _distinctive_line(key: str) -> bytes:
    """Return a line of the key that no other key has."""
    lines = os.fsencode(key).split(b"\n")
    if key.startswith("-----BEGIN"):  # SSH keys of one type begin alike, and end with their comment
        return lines[len(lines) * 3 // 5].strip()
    return max(lines, key=len).strip()  # of a service account's JSON, that one has the private key


class KnownStoreKeys(Mapping[bytes, str]):
    """All `store_keys` since this process began, so that a key is also recognised after a rotation."""

    def __init__(self, settings: Settings, clock: Clock) -> None:
        self._settings = settings
        self._clock = clock
        self._keys = store_keys(settings)
        self._read_at = clock.monotonic()

    def __iter__(self) -> Iterator[bytes]:
        if self._clock.monotonic() - self._read_at >= _KEYS_VALID_S:
            self._read_at = self._clock.monotonic()
            present = store_keys(self._settings)
            self._keys.update(present)
        return iter(list(self._keys))  # a copy, because several threads read files

    def __getitem__(self, key: bytes) -> str:
        return self._keys[key]

    def __len__(self) -> int:
        return len(self._keys)


def _own_paths(settings: Settings) -> Iterator[Path]:
    """The files with keys, and the whole folder of the settings if `init` has made it.

    Any other folder can be the application's, with its own ``secrets/`` or ``storage/``.
    """
    folder = settings.folder.absolute()
    keys = (each for store in settings.store for each in store.references.values())
    references = (each for each in (*keys, settings.keys.master) if each and each.startswith("file:"))
    yield from (settings.path(Path(each.removeprefix("file:"))).absolute() for each in references)
    yield from (
        folder / local_files.VARIABLES,
        folder / local_files.recovery_file(settings.system.name),
        Path(f"/etc/threefold/{settings.system.name}{local_files.VARIABLES_SUFFIX}"),
    )
    if folder == systems_folder():  # `store replace` writes a key there before the settings name it
        yield folder / local_files.SECRETS
    if settings.keys.master == _KEY_OF_INIT and all(os.path.lexists(folder / each) for each in _FOLDERS_OF_INIT):
        yield from (folder, *(folder / name for name in _SECRET_FOLDERS))
    variables = (name for store in settings.store if store.secret is None for name in store.kind.file_variables)
    yield from (Path(os.environ[name]).absolute() for name in dict.fromkeys(variables) if os.environ.get(name))


def _forms(path: Path) -> set[Path]:
    """The path as a walk finds it, and the target of a link at it."""
    return {Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path))}
