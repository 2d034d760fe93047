"""Builds the commands that install what a recovery needs: PostgreSQL, locales, extensions and libraries. Pure.

The names of packages are those of apt.postgresql.org, which Debian and Ubuntu also use, and of yum.postgresql.org.
"""

from __future__ import annotations

import re
import shlex
from enum import Enum, auto
from pathlib import PurePosixPath
from typing import Final

# The extensions and libraries that come with PostgreSQL's own package on Debian.
_CONTRIB: Final = """
    _int adminpack amcheck auth_delay auto_explain autoinc basebackup_to_shell basic_archive bloom btree_gin btree_gist
    citext cube dblink dict_int dict_snowball dict_xsyn earthdistance file_fdw fuzzystrmatch hstore insert_username
    intagg intarray isn lo ltree moddatetime old_snapshot pageinspect passwordcheck pg_buffercache pg_freespacemap
    pg_logicalinspect pg_overexplain pg_prewarm pg_stat_statements pg_surgery pg_trgm pg_visibility pg_walinspect
    pgcrypto pgrowlocks pgstattuple pgxml plpgsql postgres_fdw refint seg sepgsql sslinfo tablefunc tcn tsm_system_rows
    tsm_system_time unaccent uuid-ossp xml2
"""
_LANGUAGE: Final = re.compile(r"pl(perl|python3|tcl)")
# Most packages have the extension's name, with hyphens. These differ.
_PACKAGE_NAMES: Final = {
    "postgis": "postgis-3",
    "address_standardizer": "postgis-3",
    "vector": "pgvector",
    "pg_cron": "cron",
    "pg_partman": "partman",
    "pg_repack": "repack",
    "pg_dirtyread": "dirtyread",
    "pg_rational": "rational",
    "pg_similarity": "similarity",
}
_SAME_NAME: Final = """
    hll hypopg ip4r mysql_fdw orafce pg_qualstats pg_stat_kcache pg_wait_sampling pgaudit pglogical pgrouting pgtap
    plpgsql_check plproxy plr plsh powa repmgr rum semver set_user tds_fdw wal2json
"""
_NEWEST_IN_DEBIAN: Final = 17
ADD_REPOSITORY: Final = (
    "apt-get install -y postgresql-common ca-certificates && /usr/share/postgresql-common/pgdg/apt.*.sh -y"
)
_CHARSETS: Final = {"UTF8": "UTF-8", "LATIN1": "ISO-8859-1", "LATIN2": "ISO-8859-2", "LATIN9": "ISO-8859-15"}


class Installer(Enum):
    """The way in which software is installed on a machine, which determines the commands in hints."""

    APT = auto()
    DNF = auto()
    IMAGE = auto()  # Threefold's container image, which is built again instead


def module_name(library: str) -> str:
    """Return the bare name by which a library's package is looked up: ``$libdir/postgis-3.so`` gives postgis."""
    return re.sub(r"(-[\d.]+)?(\.so)?$", "", PurePosixPath(library).name)


def is_contrib(name: str) -> bool:
    """Decide whether an extension or library comes with PostgreSQL's own package on Debian."""
    return name in _CONTRIB.split()


def for_programs(major: int, installer: Installer) -> str:
    """Return the command that installs the newest release of this major version, with ICU, lz4 and contrib."""
    return {
        Installer.APT: f"apt-get install -y postgresql-{major}",
        Installer.DNF: f"dnf install -y postgresql{major}-server postgresql{major}-contrib",
        Installer.IMAGE: f"build Threefold's image with --build-arg BASE={base_image(major)}",
    }[installer]


def for_complete_build(major: int, installer: Installer) -> str:
    """Return the command that replaces an incomplete build, such as the bundled one, by a distribution's.

    For a version that Debian lacks, it first adds PostgreSQL's own repository, with the script that Debian ships.
    """
    command = for_programs(major, installer)
    needs_repository = installer is Installer.APT and major > _NEWEST_IN_DEBIAN
    return f"{ADD_REPOSITORY} && {command}" if needs_repository else command


def for_module(name: str, major: int, installer: Installer) -> str:
    """Return the command that installs an extension or a library.

    If its package is unknown, the command searches for the package instead.
    """
    if is_contrib(name):
        return for_programs(major, installer)
    if installer is Installer.IMAGE:
        return f"build Threefold's image with --build-arg BASE=IMAGE, an image that adds {name} to {base_image(major)}"
    if installer is Installer.DNF:
        return f"dnf provides {shlex.quote(f'/usr/pgsql-{major}/*/{name}.*')}"
    if language := _LANGUAGE.search(name):
        return f"apt-get install -y postgresql-{language[0]}-{major}"
    known = {each: each.replace("_", "-") for each in _SAME_NAME.split()} | _PACKAGE_NAMES
    if package := next((known[each] for each in known if name == each or name.startswith(f"{each}_")), None):
        return f"apt-get install -y postgresql-{major}-{package}"
    return f"apt-cache search {shlex.quote(name.removeprefix('pg_'))}"


def for_locale(locale: str, encoding: str, installer: Installer) -> str:
    """Return the command that installs a locale.

    For Debian, it also adds the locale to locale.gen, because the next upgrade would delete it otherwise.
    """
    if installer is Installer.DNF:
        return f"dnf install -y {shlex.quote('glibc-langpack-' + re.split('[_.@]', locale)[0])}"
    full_name = locale_name(locale)
    if installer is Installer.IMAGE:
        return f"build Threefold's image with --build-arg {shlex.quote(f'LOCALES={full_name}')}"
    charset = full_name.partition("@")[0].partition(".")[2]
    line = f"{full_name} {charset or _CHARSETS.get(encoding, 'UTF-8')}"
    return f"apt-get install -y locales && echo {shlex.quote(line)} >> /etc/locale.gen && locale-gen"


def locale_name(locale: str) -> str:
    """Spell a locale as the tools that compile it do: de_DE.utf8 gives de_DE.UTF-8."""
    name, at, modifier = locale.partition("@")
    language, dot, charset = name.partition(".")
    return f"{language}{dot}{_charset(charset)}{at}{modifier}"


def _charset(name: str) -> str:
    """Expand the character set in a locale's name: utf8 gives UTF-8, and iso885915 gives ISO-8859-15."""
    return re.sub(r"^(UTF|ISO-8859|EUC|KOI8)-?", r"\1-", re.sub(r"^ISO-?", "ISO-", name.upper()))


def base_image(major: int) -> str:
    """Name the official image of PostgreSQL that the Containerfile accepts as BASE: that of its own Debian release."""
    return f"postgres:{major}-bookworm"
