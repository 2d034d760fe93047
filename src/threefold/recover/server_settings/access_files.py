"""Writes pg_hba.conf and pg_ident.conf of a recovered server.

A restored file stays if the server read it, if the files that it includes were restored too, and if its rules are still
the recorded ones. Otherwise the recorded rules are written. PostgreSQL's view of them omits quotes and some options, so
a line of the restored file is used wherever it matches. Without recorded rules, pg_hba.conf asks for passwords. Each
case in which the result may admit more than the old server has a note.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from threefold.kernel.output.notes import Detail
from threefold.kernel.output.progress import Progress
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.postgresql_conf import own_rules
from threefold.storage.vault.server_record import HBA, IDENT, HbaRule, IdentMapping, ServerRecord

_WRITTEN: Final = "# Written by threefold recover, from the rules that the primary had.\n"
# md5 accepts a role's password however it is stored: as md5 or as scram-sha-256.
_PASSWORDS_ONLY: Final = """\
# Written by threefold recover: the primary's rules are unknown.
local all all peer
local replication all peer
host all all all md5
host replication all all md5
"""
_LACKING: Final = "had an error, was a link or outside its data folder, or included such a file; its rules are unknown"
_NO_HBA: Final = (
    f"the primary's pg_hba.conf {_LACKING}. The new one may admit more: every role from every address with its "
    "password, and locally by the system user's name (peer)"
)
_NO_IDENT: Final = f"the primary's pg_ident.conf {_LACKING}: rules with map= admit no client"
# hba.c: blanks separate fields, commas the names of a field, and double quotes protect both and #.
_WORD: Final = r'(?:"[^"]*"|[^\s",#])+'
_FIELD: Final = re.compile(rf"#.*|{_WORD}(?:,\s*{_WORD})*")
_PLAIN_TOKEN: Final = re.compile(r"[A-Za-z0-9_.:/*$=+-]+")
_INCLUDES: Final = ("include", "include_if_exists", "include_dir")
# hbafuncs.c: the options that the view shows in every version.
_SHOWN: Final = re.compile(r"(map|clientcert|include_realm|krb_realm|pamservice|radius\w+|ldap(?!scheme|url)\w+)=")
_KERBEROS: Final = ("gss", "sspi")
_LDAP_SCOPES: Final = {"one": "1", "sub": "2"}
_QUOTED_KEYWORD: Final = re.compile(r'"(all|replication|sameuser|samerole|samegroup|\+[^"]*)"')
_FULLY_SHOWN_METHODS: Final = frozenset({"gss", "trust", "reject", "md5", "password", "scram-sha-256", "peer", "ident"})


def write_access_rules(into: Path, progress: Progress, server: ServerRecord | None, restored: Path) -> list[str]:
    """Write pg_hba.conf and pg_ident.conf in ``into``, with the old server's rules as far as they are known.

    ``restored`` is the folder with the snapshot's files. Returns a note for each file whose rules are unknown.
    """
    server = server or ServerRecord()
    hba = _hba(restored, progress, server)
    ident = _ident(restored, server)
    _write(into / HBA, _PASSWORDS_ONLY if hba is None else hba)
    _write(into / IDENT, ident or "")
    notes = []
    if hba is None:
        notes.append(_NO_HBA)
    elif ident is None and "map=" in hba:  # only a rule with a map needs pg_ident.conf
        notes.append(_NO_IDENT)
    return notes


def update_access_rules(into: Path, progress: Progress, server: ServerRecord) -> None:
    """Update a standby's pg_hba.conf and pg_ident.conf to the rules in a newer record of the primary.

    A file for which the record has no rules remains as it is.
    """
    here = replace(
        server, data_directory=str(into), paths={name: str(into / name) for name in (HBA, IDENT)}, invalid=()
    )
    if server.hba is not None:
        _write(into / HBA, _hba(into, progress, here) or "")
    if server.ident is not None:
        _write(into / IDENT, _ident(into, here) or "")


def _write(path: Path, text: str) -> None:
    """Write a file durably, unless it has this text already."""
    if not path.exists() or path.read_text(errors="surrogateescape") != text:
        write_durably(path, text)


def _hba(folder: Path, progress: Progress, server: ServerRecord) -> str | None:
    """Return the text for pg_hba.conf: that of the restored file if it is still right, or else the recorded rules.

    Returns None if the rules are unknown. A note names rules that may admit other clients than before.
    """
    text, usable = _restored(folder, server, HBA)
    if usable and (server.hba is None or not server.replaces_files):
        return text
    if server.hba is None:
        return None
    lines = list(_lines(text))
    found = _matching_lines(lines, server.hba)
    if doubtful := sorted({rule.auth_method for rule in server.hba if not _is_fully_shown(rule)}):
        progress.note(
            f"check the rules of pg_hba.conf with the method {', '.join(doubtful)}: PostgreSQL does not show all "
            "options (clientname, parts of ldapurl), so they may admit other clients than before"
        )
    if any(_QUOTED_KEYWORD.search(field) for line in lines for field in _fields(line)[1:3]):
        progress.note(
            'check the rules of pg_hba.conf with a name such as "all" or "+staff": PostgreSQL does not show whether '
            "it is quoted, so they may admit other clients than before"
        )
    own = list(_lines(own_rules(server.role)))
    if usable and [line for line in found if line not in own] == [line for line in lines if line not in own]:
        return text
    rules = "".join(f"{line or _hba_line(rule)}\n" for rule, line in zip(server.hba, found, strict=True))
    if text or not server.role:
        return _WRITTEN + rules
    progress.note(
        Detail(f"pg_hba.conf has the primary's rules, then two that admit {server.role} from this machine by password")
    )
    return _WRITTEN + rules + own_rules(server.role)


def _ident(folder: Path, server: ServerRecord) -> str | None:
    """Return the text for pg_ident.conf: that of the restored file if it is still right, or else the recorded maps.

    Returns None if the maps are unknown.
    """
    text, usable = _restored(folder, server, IDENT)
    if server.ident is None:
        return text if usable else None
    lines = {tuple(_unquoted(field) for field in _fields(line)): line for line in _lines(text)}
    if usable and (not server.replaces_files or list(lines) == [astuple(each) for each in server.ident]):
        return text
    return _WRITTEN + "".join(f"{lines.get(astuple(each)) or _ident_line(each)}\n" for each in server.ident)


def _restored(folder: Path, server: ServerRecord, name: str) -> tuple[str, bool]:
    """Read the restored copy of the old server's pg_hba.conf or pg_ident.conf; return its text and if it is usable.

    The text is "" if the file that the server read was not restored. The file is unusable if it had an error, or if its
    includes may not work in this folder.
    """
    location = server.location(name)
    if location is None or not (folder / location).is_file():
        return "", False
    text = (folder / location).read_text(errors="surrogateescape")
    if name in server.invalid:
        return text, False
    moved = Path(location).parent != Path()  # relative paths would lead elsewhere
    if moved or (server.hba if name == HBA else server.ident) is not None:
        # With includes, the record is preferred: it also has the rules of files that were links in an included folder.
        return text, not any(_references(text))
    return text, _is_complete(folder, folder / location, ())


def _is_complete(folder: Path, file: Path, above: tuple[Path, ...]) -> bool:
    """Decide whether a file of rules, and everything that it includes, exists within the folder.

    ``above`` has the files that include this one, so that a cycle ends with False.
    """
    if file in above or not file.resolve().is_relative_to(folder.resolve()) or not file.exists():
        return False
    if file.is_dir():
        return all(_is_complete(folder, each, above) for each in file.glob("*.conf"))
    references = _references(file.read_text(errors="surrogateescape"))
    return all(_is_complete(folder, file.parent / each, (*above, file)) for each in references)


def _references(text: str) -> Iterator[str]:
    """Yield the paths of the files and folders that a file of rules includes, by a directive or as @file."""
    for fields in map(_fields, _lines(text)):
        if fields[0] in _INCLUDES and len(fields) == 2:
            yield _unquoted(fields[1])
        yield from (_unquoted(word[1:]) for field in fields for word in re.findall(_WORD, field) if word[0] == "@")


def _lines(text: str) -> Iterator[str]:
    """Yield the lines that have a rule, without blank lines and comments. A backslash at the end continues a line."""
    return (line.strip() for line in re.sub(r"\\\r?\n", "", text).split("\n") if _fields(line))


def _fields(line: str) -> list[str]:
    """Split a line of pg_hba.conf or pg_ident.conf into its fields, with their quotes and without a comment."""
    return [field for field in _FIELD.findall(line) if not field.startswith("#")]


def _unquoted(word: str) -> str:
    """Remove the double quotes from a word of a rule; a doubled quote within quotes becomes a single one."""
    return re.sub(r'"((?:[^"]|"")*)"', lambda found: found[1].replace('""', '"'), word)


def _matching_lines(lines: Sequence[str], rules: Sequence[HbaRule]) -> list[str | None]:
    """Find the line of the restored pg_hba.conf for each recorded rule, or None if the file lacks the rule.

    A rule gets the first line that matches it, and that no earlier rule has got.
    """
    unused = list(lines)
    found = []
    for rule in rules:
        at = next((at for at, line in enumerate(unused) if _matches(line, rule)), None)
        found.append(None if at is None else unused.pop(at))
    return found


def _matches(line: str, rule: HbaRule) -> bool:
    """Decide whether PostgreSQL's view of the rules would show this line of pg_hba.conf as ``rule``."""
    parsed = _parse(line)
    if parsed is None or replace(parsed, options=None) != replace(
        rule, database=tuple(rule.database), user_name=tuple(rule.user_name), options=None
    ):
        return False
    given = _as_shown(parsed)
    shown = set(rule.options or ())
    return shown <= given and not any(map(_SHOWN.match, given - shown))


def _as_shown(rule: HbaRule) -> set[str]:
    """Return the options of a parsed line as PostgreSQL's view of the rules writes them, with the defaults added."""
    given = dict(each.partition("=")[::2] for each in rule.options or ())
    if rule.auth_method == "cert":
        given["clientcert"] = "verify-full"
    if rule.auth_method in _KERBEROS:
        given.setdefault("include_realm", "1")
    if rule.auth_method == "ldap":
        given = (_of_ldap_url(given["ldapurl"]) if "ldapurl" in given else {"ldapscope": "2"}) | given
    for name in given.keys() & {"include_realm", "ldaptls"}:
        given[name] = "true" if given[name] == "1" else ""
    return {f"{name}={value}" for name, value in given.items() if value}


def _of_ldap_url(url: str) -> dict[str, str]:
    """Split an ldapurl, scheme://host:port/basedn?attribute?scope?filter, into the equivalent single options."""
    scheme, _, rest = url.partition("://")
    address, _, rest = rest.partition("/")
    host, _, port = address.partition(":")
    base, attribute, scope, search = [*map(unquote, rest.split("?")), "", "", ""][:4]
    return {
        "ldapscheme": scheme,
        "ldapserver": host,
        "ldapport": port or ("636" if scheme == "ldaps" else "389"),
        "ldapbasedn": base,
        "ldapsearchattribute": attribute,
        "ldapscope": _LDAP_SCOPES.get(scope, ""),
        "ldapsearchfilter": search,
    }


def _parse(line: str) -> HbaRule | None:
    """Parse a line of pg_hba.conf into a rule.

    Returns None for an include, and for a line that is invalid or refers to a file.
    """
    fields = _fields(line)
    if len(fields) < (4 if fields[0] == "local" else 5) or any(_references(line)):
        return None
    databases, users = (tuple(map(_unquoted, re.findall(_WORD, field))) for field in fields[1:3])
    rest = [_unquoted(field) for field in fields[3:]]
    address = None
    mask = None
    if fields[0] != "local":
        address = rest.pop(0)
        try:
            network = ipaddress.ip_interface(address)
            mask = str(network.netmask if "/" in address else ipaddress.ip_address(rest.pop(0)))
            address = str(network.ip)
        except ValueError:  # a host name, or a word such as samenet
            pass
    return HbaRule(fields[0], databases, users, address, mask, rest[0], rest[1:]) if rest else None


def _is_fully_shown(rule: HbaRule) -> bool:
    """Decide whether PostgreSQL's view shows every option of such a rule, so that the record of it is complete."""
    return rule.auth_method in _FULLY_SHOWN_METHODS and not any(
        each.startswith("clientcert=") for each in rule.options or ()
    )


def _hba_line(rule: HbaRule) -> str:
    """Write a recorded rule as a line of pg_hba.conf."""
    address = [part for part in (rule.address, rule.netmask) if part and rule.type != "local"]
    shown = rule.options or ()
    flags = {"include_realm=true": "include_realm=1", "ldaptls=true": "ldaptls=1"}
    # Ldapscope is left out, because pg_hba.conf can give it only within ldapurl.
    options = [_token(flags.get(each, each)) for each in shown if not each.startswith("ldapscope=")]
    if rule.auth_method in _KERBEROS and "include_realm=true" not in shown:
        options.append("include_realm=0")
    return " ".join([rule.type, _names(rule.database), _names(rule.user_name), *address, rule.auth_method, *options])


def _ident_line(mapping: IdentMapping) -> str:
    """Write a recorded mapping of user names as a line of pg_ident.conf."""
    return " ".join(map(_token, astuple(mapping)))


def _names(names: Sequence[str]) -> str:
    """Write the databases or the roles of a rule as one field of pg_hba.conf."""
    return ",".join(_token(name) for name in names)


def _token(text: str) -> str:
    """Quote a name for pg_hba.conf or pg_ident.conf, if it has special characters.

    A leading + (group) or / (pattern) stays outside the quotes, where it has its meaning.
    """
    if _PLAIN_TOKEN.fullmatch(text):
        return text
    sign, rest = (text[0], text[1:]) if text[:1] in {"+", "/"} else ("", text)
    quoted = rest.replace('"', '""')
    return f'{sign}"{quoted}"'
