"""Webhooks: signatures, pauses between attempts, and addresses that are allowed."""

from __future__ import annotations

import hashlib
import hmac
from base64 import b64encode

import pytest

from threefold.kernel.protocols.webhook_signature import sign, verify_signature
from threefold_crm.exchange import webhook_rules
from threefold_crm.model.crm_errors import Invalid

SECRET, BODY, AT = "shh", b'{"id":"1"}', 1_800_000_000


def test_the_signature_is_as_documented() -> None:
    expected = hmac.new(b"shh", b'1800000000.{"id":"1"}', hashlib.sha256).hexdigest()
    assert sign(SECRET, AT, BODY) == f"t=1800000000,v1={expected}"


def test_a_signature_is_valid_for_its_body_secret_and_time_only() -> None:
    header = sign(SECRET, AT, BODY)
    assert verify_signature(SECRET, header, BODY, AT + 299)
    assert not verify_signature(SECRET, header, BODY + b" ", AT)
    assert not verify_signature("other", header, BODY, AT)
    assert not verify_signature(SECRET, header, BODY, AT + 301)
    for bad in ("", "t=,v1=", "v1=00", "t=x,v1=y", header.replace("t=18", "t=19"), "t=²,v1=é", header[:-1]):
        assert not verify_signature(SECRET, bad, BODY, AT)


def test_the_standard_signature_follows_the_specification() -> None:
    key = bytes(range(32))
    secret = webhook_rules.new_secret(lambda count: key[:count])
    assert secret == "whsec_" + b64encode(key).decode()
    headers = webhook_rules.signature_headers("standard", secret, "an-id", AT, BODY)
    wanted = hmac.new(key, b'an-id.1800000000.{"id":"1"}', hashlib.sha256).digest()
    assert headers == {
        "Webhook-Id": "an-id",
        "Webhook-Timestamp": "1800000000",
        "Webhook-Signature": f"v1,{b64encode(wanted).decode()}",
    }
    usual = webhook_rules.signature_headers("threefold", secret, "an-id", AT, BODY)
    assert usual == {"Webhook-Id": "an-id", "Webhook-Signature": sign(secret, AT, BODY)}


def test_secrets_in_other_formats_are_not_standard_secrets() -> None:
    assert webhook_rules.is_standard_secret(webhook_rules.new_secret(bytes))
    for secret in ("whsec_" + "a_-" * 14 + "a", "whsec_", "whsec_c2hvcnQ="):
        assert not webhook_rules.is_standard_secret(secret)


def test_retry_pauses_grow_vary_and_end_after_about_a_day() -> None:
    pauses = [webhook_rules.retry_delay(attempts, 0.5) for attempts in range(1, webhook_rules.ATTEMPTS)]
    assert None not in pauses
    known = [float(seconds or 0) for seconds in pauses]
    assert known == sorted(known)
    assert 20 * 3600 < sum(known) < 36 * 3600
    assert webhook_rules.retry_delay(webhook_rules.ATTEMPTS, 0.5) is None
    assert webhook_rules.retry_delay(1, 0.0) != webhook_rules.retry_delay(1, 0.99)


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "127.8.8.8",
        "0.0.0.0",
        "10.1.2.3",
        "172.16.0.1",
        "192.168.1.1",
        "169.254.169.254",
        "100.64.0.1",
        "224.0.0.1",
        "240.0.0.1",
        "255.255.255.255",
        "::",
        "::1",
        "fe80::1",
        "fe80::1%eth0",
        "fc00::1",
        "fec0::1",
        "fd00:ec2::254",
        "ff02::1",
        "::ffff:127.0.0.1",
        "::ffff:169.254.169.254",
        "64:ff9b::a00:1",
        "2002:7f00:1::",
        "2002:a9fe:a9fe::",
        "not an address",
        "",
    ],
)
def test_private_addresses_are_not_public_in_any_notation(address: str) -> None:
    assert not webhook_rules.is_public_address(address)


@pytest.mark.parametrize(
    "address", ["8.8.8.8", "1.1.1.1", "2606:4700:4700::1111", "::ffff:8.8.8.8", "64:ff9b::808:808"]
)
def test_internet_addresses_are_public(address: str) -> None:
    assert webhook_rules.is_public_address(address)


@pytest.mark.parametrize(
    "url",
    [
        "",
        "example.com",
        "ftp://example.com/",
        "file:///etc/passwd",
        "http://example.com/",
        "https://",
        "https:///path",
        "https://me:pass@example.com/",
        "https://@example.com/",
        "https://example.com:99999/",
        "https://example.com:x/",
        "https://exa mple.com/",
        "https://example.com/\r\nHost: evil",
        "https://[::1/",
        "https://ex%2fample.com/",
        "https://münchen.example/",
        "https://example.com/" + "x" * 2000,
    ],
)
def test_invalid_webhook_urls_are_refused(url: str) -> None:
    with pytest.raises(Invalid) as raised:
        webhook_rules.check_url(url, private=False)
    assert "url" in raised.value.fields


def test_plain_http_is_allowed_in_private_networks_only() -> None:
    webhook_rules.check_url("https://example.com/hook?x=1", private=False)
    webhook_rules.check_url("https://[2606:4700::1]:8443/hook", private=False)
    webhook_rules.check_url("http://localhost:8080/", private=True)
