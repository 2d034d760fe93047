"""Decides which stored settings stay switched off in the new folder, until a person has seen them.

Stored settings are authentic, but a holder of the master key could have written them. So a key is used unseen only if
it is known to be harmless. Keys that run a program, contact another host, read a secret or name a place on the old
machine are switched off, each together with the keys that are valid only with it. Unknown keys are switched off too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final

from threefold.health.alerts.channel_kinds import CHANNEL_KINDS
from threefold.kernel import local_files
from threefold.kernel.network.loopback import is_loopback
from threefold.protect.applications.known_applications import presets
from threefold.settings.sections.toml_tables import FILE_KEYS, KeyPath, Tables, dotted, leaves_of, value_text
from threefold.settings.stored_settings import WITHHELD

_RUNS: Final = "runs a program"
_SENDS: Final = "contacts another host"
_LISTENS: Final = "opens a port to other hosts"
_OLD_PLACE: Final = "names a place on the old machines"
_UNKNOWN: Final = "is unknown to this version"

_WEB: Final = "listen public_url tls_certificate tls_key behind_proxy"
_BUCKET: Final = "endpoint region access_key_id secret_access_key ca_file allow_http"
# By table: the keys that are used unseen. rebuilt_folder.py replaces [keys], [[store]], and the dsn and password of
# [system].
HARMLESS: Final = {
    "system": "name dsn password site durability max_lag max_wait log_between_copies after_switch as_of accept",
    "files": "name path exclude follow database wait scan standby on_failover owners",
    "recovery": "site",
    "failover": "stall process_gone site_gone overdue strict without_quorum spool_max_mib",
    "snapshot": "rate read_rate commits_first max_memory max_replay",
    "retention": "pitr daily weekly monthly yearly grace repack_below repack_least_mib repack_most_mib",
    "locks": "period mode",
    "cost": "setup_hours hour_of_work years disasters_per_year store_lost_per_year hour_of_downtime lost_change "
    "everything notice",
    "records": "lock_timeout statement_timeout",
    "alerts": "faults delay max_snapshot_age max_scrub_age max_drill_age max_upgrade_age max_files_lag refresh rows "
    "table_percent table_rows ignore interval messages webhook_messages reminder",
    "drill": "every next_due plan",
    "drill.plan": "name scenario rto rpo version approved_by participants database user timeout owner resolve_days",
    "plan": "",
    "console": "",
    "crm": "site connections share_database",
    "desk": "here administrator silence every database",
}
# By table: groups of keys that are switched off together, and why.
GROUPS: Final = {
    "system": {"data_dir": _OLD_PLACE, "listen": _OLD_PLACE, "guard_dir": _OLD_PLACE},
    "files": {
        "references": "runs a query that compares rows with files; a recovery works without it",
        "recovery_path": _OLD_PLACE,
        _BUCKET: _SENDS,
    },
    "recovery": {"standby data_dir listen dsn": "describes the second site", "binaries": _RUNS},
    "failover": {"policy": "needs the second site", "spool_dir": _OLD_PLACE},
    "cost": {"prices": _OLD_PLACE},
    "records": {"dsn password": _SENDS, "listen token": _LISTENS, "work_dir": _OLD_PLACE, "audit": _OLD_PLACE},
    "alerts": {" ".join(key.name for key in kind.keys): _SENDS for kind in CHANNEL_KINDS},
    "drill": {"reports": _OLD_PLACE, "work_dir": _OLD_PLACE},
    "drill.plan": {"command command_ports isolate_command": _RUNS, "url port": _SENDS},
    "plan": {_WEB: _LISTENS},
    "console": {_WEB: _LISTENS, "folder": _OLD_PLACE},
    "desk": {"url key ca_file customers orders": _SENDS, "tls_certificate tls_key": _LISTENS},
    "crm": {
        "dsn password": _SENDS,
        "listen public_url trust_proxy": _LISTENS,
        "records_url records_token": _SENDS,
        "webhooks_to_private": _SENDS,
        "mail": _SENDS,
        "erasures": _OLD_PLACE,
    },
}
WHOLE_SECTIONS: Final = {
    "calls": _SENDS,
    "catch_up": _LISTENS,
    "source": "contacts the managed database; `threefold source promote` needs it",
}
_FOLDERS: Final = {"data_dir", "guard_dir", "spool_dir", "reports", "work_dir", "audit", "folder", "erasures"}
_RESERVED: Final = {local_files.KEYS, local_files.SECRETS, local_files.STORAGE, local_files.SETTINGS, ".."}
_PLAIN_VALUES: Final = {"standby": ("cold",), "policy": ("confirm", "manual")}


@dataclass(frozen=True, slots=True)
class HeldSettings:
    """Keys that are switched off together. ``lacks``: the secrets and files that must be given again first.

    ``may_use``: a person's consent is enough to switch them on. It is not for what belongs to the old machines.
    """

    paths: tuple[KeyPath, ...]
    lines: tuple[str, ...]
    why: str
    lacks: tuple[str, ...] = ()
    may_use: bool = False

    @property
    def connects(self) -> bool:
        """Whether these keys are off because they reach other hosts, so that consent and their secrets are enough."""
        return self.why in {_SENDS, _LISTENS, WHOLE_SECTIONS["source"]}

    @property
    def concerns_drill(self) -> bool:
        """Whether a drill would use these keys."""
        first = self.paths[0]
        return first[0] in {"drill", "files", "source"} or first in {("crm",), ("recovery", "binaries")}


def review(tables: Tables, folder: Path, own_secrets: Mapping[str, str]) -> list[HeldSettings]:
    """List what stays switched off. ``folder``: the new one. ``own_secrets``: the files that its secrets/ will have."""
    return list(_Review(folder, {local_files.secret_reference(name) for name in own_secrets}).sections(tables))


def whole_table(path: KeyPath, table: object, why: str) -> HeldSettings:
    return HeldSettings((path,), tuple(_lines(path, table)), why)


@dataclass(frozen=True, slots=True)
class _Review:
    folder: Path
    present: set[str]  # references to secrets that came from the stores

    def sections(self, tables: Tables) -> Iterator[HeldSettings]:
        for name, value in tables.items():
            if name in {"keys", "store"}:
                continue
            if name not in HARMLESS or (name == "crm" and value.get("password") not in self.present):
                why = WHOLE_SECTIONS.get(name, _SENDS if name == "crm" else _UNKNOWN)
                yield from [self._held({(name,): value}, why)] if value else []
            elif name == "files":
                for number, table in enumerate(value):
                    yield from self._files(("files", number), table)
            else:
                yield from self._table((name,), value)
        for number, plan in enumerate(tables.get("drill", {}).get("plan", ())):
            yield from self._table(("drill", "plan", number), plan)

    def _files(self, path: KeyPath, table: Tables) -> Iterator[HeldSettings]:
        place = str(table.get("path", ""))
        if "://" in place:
            yield self._held({path: table}, _SENDS)
        elif WITHHELD in {place, table.get("name")}:
            yield self._held({path: table}, _OLD_PLACE)
        elif self.folder.is_relative_to(real := Path(place).resolve()) or real.is_relative_to(self.folder):
            yield whole_table(path, table, "would store the keys in this folder; make the folder somewhere else")
        else:
            yield from self._table(path, table)

    def _table(self, path: KeyPath, table: Tables) -> Iterator[HeldSettings]:
        kind = ".".join(each for each in path if isinstance(each, str))
        left = dict(table)
        for keys, why in GROUPS.get(kind, {}).items():
            group = {key: left.pop(key) for key in keys.split() if key in left}
            if not all(self._is_harmless(key, value) for key, value in group.items()):
                yield self._held({(*path, key): value for key, value in group.items()}, why)
        for key, value in left.items():
            if key not in HARMLESS[kind].split():
                yield self._held({(*path, key): value}, _UNKNOWN)
            elif key != "plan" and WITHHELD in value_text(value):
                yield self._held({(*path, key): value}, "contained a secret")

    def _is_harmless(self, key: str, value: Any) -> bool:
        """Whether a key of a group has a value that stays on this machine and inside the new folder."""
        text = str(value)
        if key in _FOLDERS:
            parts = PurePosixPath(text).parts
            return bool(parts) and not text.startswith(("/", "~")) and _RESERVED.isdisjoint(parts) and text != WITHHELD
        tests: dict[str, Callable[[], bool]] = {
            "listen": lambda: is_loopback(text),
            "references": lambda: _is_of_preset(text),
            "dsn": lambda: bool(self.present) and re.fullmatch(_OWN_DSN, text) is not None,
            **dict.fromkeys(("public_url", "records_url"), lambda: re.fullmatch(_LOCAL_URL, text) is not None),
        }
        return tests[key]() if key in tests else text in self.present or text in _PLAIN_VALUES.get(key, ())

    def _held(self, values: Mapping[KeyPath, Any], why: str) -> HeldSettings:
        leaves = [leaf for path, value in values.items() for leaf in leaves_of(path, value)]
        lacks = tuple(dotted(path) for path, value in leaves if self._lacks(str(path[-1]), value))
        may_use = not lacks and why not in {_OLD_PLACE, _UNKNOWN} and "second site" not in why
        lines = tuple(line for path, value in values.items() for line in _lines(path, value))
        return HeldSettings(tuple(values), lines, why, lacks, may_use)

    def _lacks(self, key: str, value: Any) -> bool:
        """Whether the value names a secret or a file that this machine does not have. No secret is read."""
        kind, _, rest = str(value).strip().partition(":")
        if WITHHELD in value_text(value):
            return True
        if kind.lower() == "env":  # no setting has a reason to name the passphrase or a store's key
            return rest.strip() not in os.environ or re.fullmatch(_OWN_VARIABLES, rest.strip()) is not None
        if kind.lower() == "file" or key in FILE_KEYS:
            file = Path(str(value) if key in FILE_KEYS else rest.strip()).expanduser()
            return f"file:{file}" not in self.present and not (file.is_absolute() and os.path.exists(file))  # noqa: PTH110
        return False


_LOCAL_URL: Final = r"http://(localhost|127\.0\.0\.1):[0-9]+/?"
_OWN_DSN: Final = r"host=127\.0\.0\.1(,127\.0\.0\.1)? port=[0-9,]+ user=crm dbname=crm"
_OWN_VARIABLES: Final = r"THREEFOLD_(PASSPHRASE|SHARE_FILES)|S[0-9]_(KEY|SECRET)"


def _is_of_preset(query: str) -> bool:
    """Whether it is the query of an application's preset, for a schema with a plain name."""
    patterns = (
        re.escape(files.references.strip()).replace(re.escape("{schema}"), r'"?\w+"?')
        for preset in presets().values()
        for files in preset.files
        if files.references
    )
    return any(re.fullmatch(pattern, query.strip()) for pattern in patterns)


def _lines(path: KeyPath, value: Any) -> Iterator[str]:
    for place, each in leaves_of(path, value):
        yield f"{value_text(dotted(place))[1:-1]} = {value_text(each)}"
