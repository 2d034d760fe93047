"""Decides whether a store keeps the objects that this site's own keys delete or overwrite, and for how long. Pure.

A store *keeps* if such an object stays there for a period that those keys cannot shorten. With two such stores, the
data survives an attacker who takes the site (docs/howto/survive-an-attack.md).

For an S3 bucket with versions, keeping_probe.py collects the answers. A bucket counts as keeping only if it has refused
each request by which the key could destroy a version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import Enum, auto
from typing import Final
from xml.etree import ElementTree as ET

from threefold.storage.kinds import KINDS

ATTACK_PAGE: Final = "docs/howto/survive-an-attack.md"
DEFAULT_PERIOD: Final = timedelta(days=14)
SAME_CLOCK: Final = timedelta(minutes=1)


GUIDE: Final = "docs/tutorial/install.md#4-create-the-bucket"
_POLICY_HINT: Final = f"give its key only the policy of {GUIDE}"
_RULES_HINT: Final = f"give the bucket only the lifecycle rules of {GUIDE}"
_DENY_UPLOADS: Final = (
    '{"Effect": "Deny", "Resource": "arn:aws:s3:::BUCKET/*", "Action": "s3:PutObject", '
    '"Condition": {"Bool": {"s3:ObjectCreationOperation": "false"}}}'
)
_END_UPLOADS: Final = '"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}'
_BEACONS: Final = "beacons"
_NOT_FOR_RECOVERY: Final = frozenset({_BEACONS, "probe"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Keeping:
    """One store's answer. ``why`` continues a sentence that begins with its name, and ``hint`` is the remedy."""

    store: str
    keeps: bool | None  # None if it cannot be known
    answered: bool = True  # False after a failed request, which says nothing about the store
    period: timedelta | None = None  # None if the store does not tell, or if nothing expires
    expires: bool | None = None  # False if the store keeps everything until a person removes it
    complete_since: datetime | None = None  # the earliest time as of which it can be read; None if it does not tell
    kept_bytes: int | None = None  # a lower bound for the deleted objects that it has; None if it does not tell
    why: str = ""
    hint: str = ""


class Right(Enum):
    """What a bucket's answer shows about one permission of the key."""

    DENIED = auto()
    GRANTED = auto()
    UNCLEAR = auto()


@dataclass(frozen=True, slots=True)
class LifecycleRule:
    """A lifecycle rule."""

    prefix: str
    version_days: int | None  # after which it removes an old version
    expires_objects: bool  # whether it also deletes current objects
    ends_uploads: bool  # whether it ends unfinished multipart uploads

    def covers(self, folder: str) -> bool:
        """Return whether the rule applies to any key that begins with ``folder``."""
        return folder.startswith(self.prefix) or self.prefix.startswith(folder)


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketAnswers:
    """What the probe has found in a bucket with versions."""

    root: str  # the beginning of the store's keys in the bucket
    dangers: Mapping[str, Right]  # by words that continue "the key can"
    force_deletes: bool  # MinIO's forced delete has removed a version
    reads_versions: bool
    rules: tuple[LifecycleRule, ...] | None  # None if they cannot be read
    is_minio: bool = False
    is_aws: bool = False
    begins_uploads: bool = False  # the key may begin a multipart upload
    bucket: str = "BUCKET"


def clock_errors(ahead: Mapping[str, timedelta]) -> dict[str, timedelta]:
    """Return by how much each store is ahead of the clock that most stores have, if that is more than `SAME_CLOCK`.

    ``ahead`` has their differences from this machine's clock, which decides between two stores that disagree.
    """
    clocks = sorted(ahead.values(), key=abs)
    common = max(clocks, key=lambda one: sum(abs(one - other) <= SAME_CLOCK for other in clocks), default=timedelta())
    return {store: own - common for store, own in ahead.items() if abs(own - common) > SAME_CLOCK}


def parse_rules(document: bytes, *, with_disabled: bool = False) -> tuple[LifecycleRule, ...] | None:
    """Return the rules of a lifecycle configuration that can apply to Threefold's objects, or None if it is invalid."""
    try:
        root = ET.fromstring(document)  # noqa: S314 - expat limits the expansion of entities
        wanted = [each for each in root.findall("{*}Rule") if with_disabled or each.findtext("{*}Status") == "Enabled"]
        # Threefold's objects have no tags.
        rules = tuple(_rule(each) for each in wanted if not each.findtext(".//{*}Tag/{*}Key"))
    except (ET.ParseError, ValueError):
        return None
    return rules if "Lifecycle" in root.tag else None


def _rule(element: ET.Element) -> LifecycleRule:
    """Read one rule. MinIO can also expire versions by their number alone, or together with their delete marker."""
    days = []
    if (noncurrent := element.find("{*}NoncurrentVersionExpiration")) is not None:
        days.append(int(noncurrent.findtext("{*}NoncurrentDays") or 0))
    if with_marker := element.findtext("{*}DelMarkerExpiration/{*}Days"):
        days.append(int(with_marker))

    age = int(element.findtext("{*}Expiration/{*}Days") or 0)
    return LifecycleRule(
        prefix="".join(each.text or "" for each in element.findall(".//{*}Prefix")),
        version_days=min(days, default=None),
        expires_objects=age > 0 or bool(element.findtext("{*}Expiration/{*}Date")),
        ends_uploads=bool(element.findtext("{*}AbortIncompleteMultipartUpload/{*}DaysAfterInitiation")),
    )


def kept_days(rules: Iterable[LifecycleRule], root: str) -> int | None:
    """Return for how many days the rules keep each old version that a recovery needs, or None for no limit."""
    return min(
        (each.version_days for each in _for_recovery(rules, root) if each.version_days is not None), default=None
    )


def _for_recovery(rules: Iterable[LifecycleRule], root: str) -> list[LifecycleRule]:
    """Return the rules that apply to objects which a recovery needs."""
    folders = [root + kind.prefix for kind in KINDS if kind.prefix not in _NOT_FOR_RECOVERY]
    return [rule for rule in rules if any(map(rule.covers, folders))]


def judge_bucket(store: str, found: BucketAnswers) -> Keeping:
    """Decide whether a bucket with versions keeps.

    The period is also given for one that does not keep, because its old versions take room all the same.
    """
    answer = period_by_rules(store, found.root, found.rules)
    if danger := _danger(found, answer.period):
        keeps, why, hint = danger
        return replace(answer, keeps=keeps, why=why, hint=hint)
    why, hint = _remark(found, answer.period)
    return replace(answer, keeps=True, why=why, hint=hint)


def period_by_rules(store: str, root: str, rules: tuple[LifecycleRule, ...] | None) -> Keeping:
    """Return how long a bucket has its old versions, by the shortest rule. It stays open whether the bucket keeps."""
    if rules is None:
        return Keeping(store=store, keeps=None)
    days = kept_days(rules, root)
    if days is None:
        return Keeping(store=store, keeps=None, expires=False)
    return Keeping(store=store, keeps=None, period=timedelta(days=days), expires=True)


def _danger(found: BucketAnswers, period: timedelta | None) -> tuple[bool | None, str, str] | None:
    """Return ``keeps``, ``why`` and ``hint`` for a bucket that may lose a version early, and otherwise None."""
    granted = [what for what, right in found.dangers.items() if right is Right.GRANTED]
    unclear = [what for what, right in found.dangers.items() if right is Right.UNCLEAR]
    if granted:
        return False, f"has versions, but this site's key can {granted[0]}", _POLICY_HINT
    if found.force_deletes:
        why = "has versions, but MinIO lets this site's key delete them by force"
        return False, why, "use a bucket that was created with Object Lock (docs/howto/stores/README.md#minio)"
    if any(rule.expires_objects for rule in _for_recovery(found.rules or (), found.root)):
        return False, "has a lifecycle rule that deletes objects which are still needed", _RULES_HINT
    if period == timedelta(0):
        return False, "has a lifecycle rule that removes old versions whatever their age", _RULES_HINT
    if unclear:
        return None, f"has versions, but does not show whether this site's key can {unclear[0]}", _POLICY_HINT
    return None


def _remark(found: BucketAnswers, period: timedelta | None) -> tuple[str, str]:
    """Return ``why`` and ``hint`` for a bucket that keeps. Both are empty if it is set up as the tutorial says."""
    if found.rules is None:
        return "keeps old versions, but this site's key cannot read for how long", _POLICY_HINT
    if period is None:
        return "keeps old versions forever, so it grows without limit", _RULES_HINT
    if not found.reads_versions:
        return "keeps old versions, but a recovery needs another key to read them", _POLICY_HINT
    if missing := _against_uploads(found, found.rules):
        harm = "make them expire early with a multipart upload" if found.is_aws else "leave unfinished uploads forever"
        return f"keeps old versions, but this site's key can {harm}", f"add {', and '.join(missing)} ({GUIDE})"

    folder = f"{found.root}{_BEACONS}/"
    of_beacons = [rule.version_days for rule in found.rules if folder.startswith(rule.prefix)]
    if not any(each is not None and each <= 1 for each in of_beacons):
        why = "also keeps thousands of needless versions of its beacons a day"
        return why, f'use the prefix "{folder}" in the second lifecycle rule of {GUIDE}'
    if found.is_minio:  # it takes a version's id and time from any writer, for its replication
        why = "keeps what is deleted or overwritten, but MinIO's own requests let this site's key forge versions"
        return why, "rely on the other two stores against an attack (docs/howto/stores/README.md#minio)"
    return "", ""


def _against_uploads(found: BucketAnswers, rules: Iterable[LifecycleRule]) -> list[str]:
    """Return what the bucket lacks against multipart uploads, as far as its provider offers them.

    AWS dates a version by its upload's beginning, and counts the days of the previous version from that date. Only AWS
    can deny such uploads. MinIO ignores the rule, and ends unfinished uploads by itself.
    """
    if not found.begins_uploads or found.is_minio:
        return []
    changes = []
    if found.is_aws:
        changes.append(f"{_DENY_UPLOADS.replace('BUCKET', found.bucket)} to the statements of the key's policy")
    if not any(each.ends_uploads and found.root.startswith(each.prefix) for each in rules):
        changes.append(f"{_END_UPLOADS} to the first lifecycle rule")
    return changes
