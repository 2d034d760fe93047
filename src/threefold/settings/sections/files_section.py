"""The tables [[files]]: the application's folders and files outside the database."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, model_validator

from threefold.kernel.store_kinds import BUCKET_SCHEMES, kind_of
from threefold.settings.sections.values import Address, Duration, Label, Name, Reference, Section, clean

_BUCKET_KEYS = ("endpoint", "region", "access_key_id", "secret_access_key", "ca_file", "allow_http")


class FileSet(Section):
    """A [set of files](docs/howto/protect-files.md) that is protected with the database."""

    name: Name = Field(
        description="The set's name in commands, and that of its folder after a recovery. Lower-case letters, digits "
        "and hyphens."
    )
    path: str = Field(
        min_length=1,
        description="A folder, one file, or a bucket as s3://, gs:// or az://BUCKET/PREFIX. A link at this path is "
        "followed; links below it are stored as links.",
    )
    exclude: tuple[str, ...] = Field(
        default=(),
        description="Patterns of paths below `path` that are not protected. `*` also matches `/`; a pattern without "
        "`/` also matches a name in any folder.",
    )
    follow: tuple[str, ...] = Field(
        default=(),
        description="Links below `path`, relative to it, whose targets are protected in their place. A recovery gives "
        "a folder or a file where the link was.",
    )
    database: str | None = Field(
        default=None,
        description="The database whose files these are, and in which `references` runs. With `*` for any text: each "
        "such database that has the query's tables, with its files in the folder `path`/DATABASE.",
    )
    references: str | None = Field(
        default=None,
        description="One SELECT of the files that rows refer to: the relative `path`, and optionally `size` and one "
        "of `md5`, `sha1` and `sha256`, as hex, base64 or bytea. NULL is not compared. A drill checks each of these "
        "files.",
    )
    wait: bool = Field(
        default=True,
        description="Whether commits wait for these files. With false, the set is scanned, as it always is on a "
        "network file system or in a bucket.",
    )
    scan: Duration = Field(
        default=timedelta(seconds=10),
        gt=timedelta(0),
        description="The pause between two scans of a set that is scanned.",
    )
    standby: Annotated[str, BeforeValidator(clean)] = Field(
        default="threefold_files",
        pattern=r"^threefold_files(_[a-z0-9_]{1,40})?$",
        description="The standby name of this set's files agent. Use `threefold_files_HOST` where several hosts have "
        "their own folders.",
    )
    on_failover: Literal["copy", "shared", "stay"] = Field(
        default="copy",
        description="With `copy`, the standby keeps a copy. With `shared`, both sites reach these files. With `stay`, "
        "their host belongs to neither site, and its files agent follows the new primary.",
    )
    recovery_path: Path | None = Field(
        default=None,
        description="The set's path at the recovery site. Absent: `DATA_DIR.files/NAME` for a copy, else `path`.",
    )
    owners: Literal["name", "number"] | None = Field(
        default=None,
        description="Whether restored files get their owners by name or by number, also in the standby's copy. Absent: "
        "by number for a container's volume, otherwise by name.",
    )
    endpoint: Address | None = Field(default=None, description="For a bucket, as in [[store]].")
    region: Label = Field(default="", description="For a bucket, as in [[store]].")
    access_key_id: Reference | None = Field(default=None, description="For a bucket, as in [[store]].")
    secret_access_key: Reference | None = Field(
        default=None, description="For a bucket, as in [[store]]. It needs only the rights to list and to read."
    )
    ca_file: Path | None = Field(default=None, description="For a bucket, as in [[store]].")
    allow_http: bool = Field(default=False, description="For a bucket, as in [[store]].")

    @property
    def is_copied(self) -> bool:
        return self.on_failover == "copy" and not self.is_bucket

    @property
    def is_bucket(self) -> bool:
        return self.path.startswith(tuple(f"{scheme}://" for scheme in BUCKET_SCHEMES))

    @model_validator(mode="after")
    def _query_has_database(self) -> FileSet:
        if self.references is not None and self.database is None:
            raise ValueError("`references` needs `database`: the name of the database in which the query runs")
        return self

    @model_validator(mode="after")
    def _follows_inside(self) -> FileSet:
        if self.follow and self.is_bucket:
            raise ValueError("`follow` does not apply to a bucket, which has no links")
        for link in self.follow:
            if "\0" in link or {"", ".", ".."} & set(link.split("/")):
                raise ValueError(f"invalid `follow`: write {link!r} relative to `path`, such as 2026 or files/archive")
        return self

    @model_validator(mode="after")
    def _can_move(self) -> FileSet:
        if self.recovery_path is not None and (self.is_bucket or self.on_failover == "stay"):
            raise ValueError('`recovery_path` applies neither to a bucket nor with on_failover = "stay"')
        return self

    @model_validator(mode="after")
    def _bucket_keys(self) -> FileSet:
        if not self.is_bucket:
            if "://" in self.path:
                raise ValueError("`path` has an unknown scheme; write a folder, or s3://, gs:// or az://BUCKET/PREFIX")
            if given := [key for key in _BUCKET_KEYS if getattr(self, key)]:
                raise ValueError(f"`{given[0]}` needs a bucket as `path`: s3://, gs:// or az://BUCKET/PREFIX")
        elif (self.access_key_id is None) != (self.secret_access_key is None) and len(
            kind_of(self.path).credentials
        ) > 1:
            raise ValueError("access_key_id and secret_access_key are required together")
        return self


def check_names(sets: tuple[FileSet, ...]) -> tuple[FileSet, ...]:
    if len({each.name for each in sets}) < len(sets):
        raise ValueError("two [[files]] tables have the same name")
    staying = {each.standby for each in sets if each.on_failover == "stay"}
    for each in sets:
        if each.standby in staying and each.on_failover != "stay" and not each.is_bucket:
            raise ValueError(
                f'{each.name} needs on_failover = "stay" like the other sets of its agent, or its own `standby`'
            )
    return sets


def waiting_standbys(sets: tuple[FileSet, ...]) -> tuple[str, ...]:
    return tuple(sorted({each.standby for each in sets if each.wait and not each.is_bucket}))
