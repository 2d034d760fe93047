"""What a bucket's lifecycle rules and its key's rights amount to."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from threefold.storage.stores.keeping import BucketAnswers, Right, judge_bucket, parse_rules


def _old(days: int) -> str:
    return f"<NoncurrentVersionExpiration><NoncurrentDays>{days}</NoncurrentDays></NoncurrentVersionExpiration>"


def _rule(prefix: str, action: str, status: str = "Enabled", more: str = "") -> str:
    return f"<Rule><Status>{status}</Status><Filter><And><Prefix>{prefix}</Prefix>{more}</And></Filter>{action}</Rule>"


def _bucket(*rules: str) -> BucketAnswers:
    document = f'<LifecycleConfiguration xmlns="urn:s3">{"".join(rules)}</LifecycleConfiguration>'
    return BucketAnswers(
        root="dr/crm/", dangers={}, force_deletes=False, reads_versions=True, rules=parse_rules(document.encode())
    )


TUTORIAL = (_rule("", _old(14)), _rule("dr/crm/beacons/", _old(1)))
BY_NUMBER = (
    "<NoncurrentVersionExpiration><NewerNoncurrentVersions>5</NewerNoncurrentVersions></NoncurrentVersionExpiration>"
)


@pytest.mark.parametrize(
    ("rule", "keeps", "days"),
    [
        (_rule("dr/crm/probe/", _old(1)), True, 14),
        (_rule("dr/crm2/", _old(1)), True, 14),
        (_rule("dr/", _old(1), status="Disabled"), True, 14),
        (_rule("dr/", _old(1), more="<Tag><Key>kind</Key><Value>x</Value></Tag>"), True, 14),
        (_rule("dr/", _old(30)), True, 14),
        (_rule("dr/c", _old(3)), True, 3),
        (_rule("dr/crm/log/0", _old(2), more="<ObjectSizeLessThan>9999</ObjectSizeLessThan>"), True, 2),
        (_rule("dr/", "<DelMarkerExpiration><Days>5</Days></DelMarkerExpiration>"), True, 5),
        (_rule("dr/", BY_NUMBER), False, 0),
        (_rule("dr/crm/packs/", "<Expiration><Days>90</Days></Expiration>"), False, 14),
        (_rule("", "<Expiration><Date>2030-01-01T00:00:00Z</Date></Expiration>"), False, 14),
        (_rule("other/", "<Expiration><Days>1</Days></Expiration>"), True, 14),
    ],
    ids=range(12),
)
def test_the_shortest_rule_for_needed_objects_decides(rule: str, keeps: bool, days: int) -> None:
    found = judge_bucket("S3", _bucket(*TUTORIAL, rule))
    assert (found.keeps, found.period, bool(found.why)) == (keeps, timedelta(days=days), not keeps)


def test_a_bucket_without_a_rule_keeps_forever() -> None:
    found = judge_bucket("S3", _bucket())
    assert (found.keeps, found.period, found.expires) == (True, None, False)


def test_a_missing_rule_for_beacons_is_named_with_its_prefix() -> None:
    found = judge_bucket("S3", _bucket(TUTORIAL[0], _rule("crm/crm/beacons/", _old(1))))
    assert found.keeps
    assert '"dr/crm/beacons/"' in found.hint


def test_an_unclear_right_is_no_refusal() -> None:
    unclear = replace(_bucket(*TUTORIAL), dangers={"delete them": Right.DENIED, "turn them off": Right.UNCLEAR})
    assert judge_bucket("S3", unclear).keeps is None


@pytest.mark.parametrize("document", [b"", b"<ListBucketResult/>"])
def test_another_document_is_not_an_empty_configuration(document: bytes) -> None:
    assert parse_rules(document) is None
