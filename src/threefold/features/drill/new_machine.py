"""Finds what the copy took from the drill's machine, and what a recovery on a new machine would therefore lack.

On the primary's machine, a recovered server finds the primary's certificates, libraries and folders. No store
has them. The drill fails where a new machine would give a server that does not start, lacks an extension, or admits no
client. The other findings are deviations.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.features.drill.copy_integrity import some
from threefold.features.drill.drill_copy import DrillCopy
from threefold.features.drill.drill_result import DrillCheck
from threefold.kernel.errors import NotFound
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.binaries import library_folder
from threefold.recover.server_settings.local_settings import OWN_CERTIFICATE, PRELOADS
from threefold.storage.vault.server_record import ServerRecord

HINT: Final = "move such files into the primary's data folder and take a snapshot; install what this machine lacks"
_TLS_FILES: Final = (
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
)
_SEARCH_PATHS: Final = ("dynamic_library_path", "extension_control_path")
_ON_EVERY_DEBIAN: Final = "ssl-cert-snakeoil"  # the package ssl-cert creates it on each machine
_UNKNOWN_RULES: Final = "rules are unknown"  # in the heading that recover/server_settings/access_files.py writes
_THIS_MACHINE: Final = {"127.0.0.1", "127.0.0.1/32", "127.0.0.0/8", "::1", "::1/128", "localhost", "samehost"}
_SETTINGS: Final = "SELECT name, setting FROM pg_settings"
_CONFIGURATION: Final = """\
SELECT sourcefile FROM pg_file_settings
UNION SELECT setting FROM pg_settings WHERE name IN ('config_file', 'hba_file', 'ident_file', 'data_directory')"""
_EXTENSIONS: Final = "SELECT extname, extname IN (SELECT name FROM pg_available_extensions) FROM pg_extension"
_LIBRARIES: Final = "SELECT DISTINCT probin FROM pg_proc WHERE probin IS NOT NULL"
_LOCALES: Final = """\
SELECT unnest(ARRAY[datcollate, datctype]) FROM pg_database EXCEPT VALUES ('C'), ('POSIX') ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class AccessRules:
    """What the recovered pg_hba.conf demands of clients.

    ``known`` says that the rules are the primary's. ``need_tls`` says that each rule for clients on other machines
    requires TLS. Without such rules, the other network rules decide.
    """

    known: bool = True
    need_tls: bool = False

    @classmethod
    def of(cls, data: Path) -> AccessRules:
        """Call it before the drill replaces pg_hba.conf."""
        text = (data / "pg_hba.conf").read_text(errors="replace")
        rules = (line.partition("#")[0].split() for line in text.replace("\\\n", "").splitlines())
        admitting = [rule for rule in rules if rule and rule[0] != "local" and "reject" not in rule]
        kinds = {rule[0] for rule in list(filter(_is_for_other_machines, admitting)) or admitting}
        return cls(_UNKNOWN_RULES not in text.partition("\n")[0], kinds == {"hostssl"})


def _is_for_other_machines(rule: Sequence[str]) -> bool:
    return len(rule) <= 3 or not (rule[1] == "replication" or rule[3].strip('"') in _THIS_MACHINE)


@dataclass(frozen=True, slots=True)
class Needs:
    """What the running copy uses. The fields that end in ``outside`` have paths of this machine.

    ``elsewhere``: this is known not to be the primary's machine, so its files would survive the primary.
    """

    rules: AccessRules
    elsewhere: bool = False
    configuration_outside: Sequence[str] = ()
    tls_outside: Mapping[str, str] | None = None  # by setting; None: TLS is off in the copy
    had_tls: bool = False
    key_has_passphrase: bool = False
    libraries_outside: Sequence[str] = ()
    libraries_not_loaded: Sequence[str] = ()
    extensions: Sequence[str] = ()
    extensions_missing: Sequence[str] = ()
    locales: Sequence[str] = ()


async def inspect_needs(copy: DrillCopy, rules: AccessRules, record: ServerRecord, disabled: Sequence[str]) -> Needs:
    """Find out from the copy what a new machine needs besides the data, such as extensions and TLS files.

    ``disabled`` names the libraries that the isolation has switched off.
    """
    data, settings = copy.server.data_dir, dict(await copy.rows(_SETTINGS))
    links = [each for each in (*data.iterdir(), *data.glob("pg_tblspc/*")) if each.is_symlink()]
    used = [*links, *(Path(name) for (name,) in await copy.rows(_CONFIGURATION) if name)]
    loaded = [each for name in PRELOADS for each in setting_list(settings[name])]
    libraries = {*loaded, *(each for name in _SEARCH_PATHS for each in settings.get(name, "").split(":"))}
    extensions: dict[str, bool] = {}
    for database in copy.databases:
        extensions |= dict(await copy.rows(_EXTENSIONS, database=database))
        libraries |= {name for (name,) in await copy.rows(_LIBRARIES, database=database)}
    with suppress(NotFound):
        installed = library_folder(copy.server.binaries)
        libraries = {each for each in libraries if not _is_inside(Path(each), installed)}
    wanted = [each for name in PRELOADS for each in setting_list(record.value(name) or "")]
    outdated = record.replaces_files and record.hba is None  # reloaded after the snapshot, and not readable
    return Needs(
        replace(rules, known=False) if outdated else rules,
        elsewhere=_is_elsewhere(record),
        configuration_outside=sorted({str(each.resolve()) for each in used if not _is_inside(each, data.parent)}),
        tls_outside=_unstored_tls(settings, record, data) if settings["ssl"] == "on" else None,
        had_tls=record.value("ssl") == "on",
        key_has_passphrase=bool(record.value("ssl_passphrase_command")),
        libraries_outside=sorted(each for each in libraries if each.startswith("/")),
        libraries_not_loaded=[each for each in wanted if each not in loaded and Path(each).stem not in disabled],
        extensions=sorted(extensions.keys() - {"plpgsql"}),
        extensions_missing=sorted(name for name, available in extensions.items() if not available),
        locales=[name for (name,) in await copy.rows(_LOCALES)],
    )


def _unstored_tls(settings: Mapping[str, str], record: ServerRecord, data: Path) -> dict[str, str]:
    """Return the primary's TLS files that no store has, by setting. ``settings`` are those of the copy."""
    found = {}
    for name in _TLS_FILES:
        own = record.value(name)
        is_stored = any(Path(path).is_relative_to(own) for path in record.client_trust) if own else False
        is_replaced = settings[name] in {"", OWN_CERTIFICATE} and settings[name] != (own or "")
        if not is_stored and (is_replaced or not _is_inside(data / settings[name], data)):
            found[name] = own or name
    return found


def _is_inside(path: Path, folder: Path) -> bool:
    return path.resolve().is_relative_to(folder.resolve())


def _is_elsewhere(record: ServerRecord) -> bool:
    """Whether no primary runs on this machine in the recorded data folder."""
    if not record.data_directory:
        return False
    try:
        names = {each.name for each in Path(record.data_directory).iterdir()}
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return "standby.signal" in names


def new_machine_checks(needs: Needs) -> tuple[DrillCheck, ...]:
    """Pure."""
    return (_configuration(needs), *_tls(needs), _software(needs))


def _configuration(needs: Needs) -> DrillCheck:
    name = "Folders and configuration on a new machine"
    if outside := needs.configuration_outside:
        detail = f"the copy used {some(outside)} of this machine, which no store has"
        return DrillCheck(name, None if needs.elsewhere else False, detail)
    if not needs.rules.known:
        return DrillCheck(name, None, "no store has the primary's current access rules; see the recovery's notes")
    return DrillCheck(
        name, passed=True, detail="the access rules are recovered, and no link or setting file leads outside"
    )


def _tls(needs: Needs) -> Iterator[DrillCheck]:
    name, outside = "TLS on a new machine", needs.tls_outside
    locked_out = "; pg_hba.conf admits no client over the network without TLS" if needs.rules.need_tls else ""
    if outside is None:
        if needs.had_tls and needs.key_has_passphrase:
            yield DrillCheck(name, None, "the key needs ssl_passphrase_command, which a drill does not run")
        elif needs.had_tls:
            detail = f"TLS was on at the primary, and is off on this machine{locked_out}"
            yield DrillCheck(name, False if locked_out else None, detail)
    elif own := {setting: path for setting, path in outside.items() if _ON_EVERY_DEBIAN not in path}:
        files = " and ".join(dict.fromkeys(own.values()))
        detail = f"no store has {files}: clients that check the server's certificate, or have their own, may be refused"
        yield DrillCheck(name, None, detail)
    elif not outside:
        yield DrillCheck(
            name, passed=True, detail="the copy started with the certificate and the key in its data folder"
        )


def _software(needs: Needs) -> DrillCheck:
    name = "Extensions and libraries"
    if needs.extensions_missing:
        return DrillCheck(
            name, passed=False, detail=f"this machine lacks the extensions {some(needs.extensions_missing)}"
        )
    doubts = [f"{each} was preloaded on the primary, and is not in the copy" for each in needs.libraries_not_loaded]
    doubts += [f"{each} is outside PostgreSQL's installation, and no store has it" for each in needs.libraries_outside]
    if doubts:
        return DrillCheck(name, None, some(doubts))
    return DrillCheck(name, passed=True, detail="this machine has every extension that the databases use")
