"""Access tokens from a local token server: the grants, the cache, and what an administrator is told."""

from __future__ import annotations

import json
import traceback
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest
from joserfc import jwk, jwt

from tests.support.monitoring.receivers import tls_context
from tests.support.token_server import CLIENT_SECRET, USER, token_server
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.network.tls import client_context
from threefold.kernel.protocols.mail_login import rejection, with_hint
from threefold.kernel.protocols.oauth import OAuthCredentials, Tokens


class SetClock(SystemClock):
    seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds


@pytest.fixture
def server():
    with token_server() as running:
        yield running


def tokens_of(server, more=None, clock=None) -> Tokens:
    def credentials() -> OAuthCredentials:
        return OAuthCredentials(server.url, "app", client_secret=CLIENT_SECRET, **more or {})

    return Tokens(credentials, USER, "alerts.oauth", clock or SystemClock())


def test_a_token_is_shared_renewed_early_and_used_until_it_expires(server) -> None:
    tokens = tokens_of(server, clock=(clock := SetClock()))
    with ThreadPoolExecutor(4) as pool:
        (first,) = set(pool.map(tokens.get, [""] * 4))
        (second,) = set(pool.map(tokens.get, [first] * 4))
    assert [(each["grant_type"], each["scope"]) for each in server.requests] == [
        ("client_credentials", "https://outlook.office365.com/.default")
    ] * 2
    clock.seconds, server.more = 3400, {"expires_in": "100"}
    assert (third := tokens.get()) != second
    clock.seconds, server.answer = 3490, (503, b"")
    assert tokens.get() == third
    clock.seconds = 3500
    with pytest.raises(Unavailable, match="HTTP status 503"):
        tokens.get()


def test_a_rotated_refresh_token_is_used_until_the_secret_is_replaced(server, caplog) -> None:
    tokens = tokens_of(server, secrets := {"refresh_token": "SECRET-1"})
    server.more = {"refresh_token": "SECRET-2"}
    token = tokens.get(rejected=tokens.get())
    secrets["refresh_token"] = "SECRET-3"
    tokens.get(rejected=token)
    assert [each["refresh_token"] for each in server.requests] == ["SECRET-1", "SECRET-2", "SECRET-3"]
    assert "scope" not in server.requests[0]
    assert caplog.messages.count("the provider replaced the refresh token") == 1


def test_a_service_account_signs_for_the_user(server) -> None:
    key = jwk.RSAKey.generate_key(2048)
    account = {"client_email": "crm@project.example", "private_key": key.as_pem(private=True).decode()}
    tokens_of(server, {"service_account_key": json.dumps(account)}).get()
    claims = jwt.decode(server.requests[0]["assertion"], key).claims
    assert claims.pop("exp") - claims.pop("iat") == 3600
    assert claims == {"iss": "crm@project.example", "sub": USER, "aud": server.url, "scope": "https://mail.google.com/"}
    damaged = (json.dumps(account | {"private_key": each}) for each in ("x", None, key.as_pem(private=False).decode()))
    for text in ("[]", '{"web": {}}', account["private_key"], *damaged):
        with pytest.raises(BadInput, match="invalid service_account_key"):
            tokens_of(server, {"service_account_key": text}).get()


@pytest.mark.parametrize(
    ("status", "body", "told"),
    [
        (
            401,
            {"error": "invalid_client", "error_description": "AADSTS7000222: The keys are expired.\r\nTrace ID: 1"},
            "The keys are expired; hint: create a new client secret",
        ),
        (400, {"error": "invalid_grant", "error_description": "SECRET-1\0"}, "(hidden); hint: the grant has expired"),
        (400, {"error": "invalid_grant", "error_description": "AADSTS700082: expired"}, "90 days: remove it from"),
        (401, {"error": "disabled_client"}, "hint: check client_id"),
        (503, {"error": "temporarily_unavailable"}, "temporarily_unavailable; hint: if this lasts"),
        (302, b"<html>SECRET-1", "HTTP status 302"),
        (200, {"access_token": "SECRET\r\nQUIT"}, "without a valid token"),
        (200, [1], "without a valid token"),
    ],
)
def test_a_failure_has_the_providers_words_a_hint_and_no_secret(server, status, body, told) -> None:
    server.answer, tokens = (status, body), tokens_of(server, {"refresh_token": "SECRET-1"})
    with pytest.raises(Unavailable) as caught:
        tokens.get()
    assert told in with_hint(caught.value)
    assert "SECRET" not in "".join(traceback.format_exception(caught.value))


def test_the_token_servers_certificate_is_verified(tmp_path) -> None:
    with token_server(tls_context(tmp_path / "pem")) as server:
        with pytest.raises(Unavailable, match="certificate verify failed"):
            tokens_of(server).get()
        assert server.requests == []
        assert tokens_of(server, {"tls": client_context(tmp_path / "pem", "")}).get() in server.valid


@pytest.mark.parametrize("echo", ["pä  ss", r"p\xc3\xa4  ss", b64encode("\0me\0pä  ss".encode()).decode()])
def test_a_refused_password_is_hidden_and_points_to_oauth(echo: str) -> None:
    error = rejection(f"535 basic authentication is disabled: {echo}", "me", "pä  ss", "smtp", "alerts", oauth=False)
    assert error.message.endswith("535 basic authentication is disabled: (hidden)")
    assert "use OAuth" in error.hint
