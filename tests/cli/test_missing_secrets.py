"""The secrets that a folder lacks after a recovery are asked for, and stored without an edit."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from base64 import b64encode
from pathlib import Path

from tests.support.monitoring.receivers import PASSWORD, mail_server, webhook
from tests.support.plain_output import unwrapped
from threefold.cli.init.secrets import SecretQuestions
from threefold.cli.shared.output import Output
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.settings_review import review
from threefold.host.init.from_stores.successor import has_source
from threefold.host.init.settings_change import set_receivers, store_secret
from threefold.host.init.unattended_choices import Unattended
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import to_text, with_keys_switched_on
from threefold.settings.stored_settings import WITHHELD

BEAT = "http://127.0.0.1:1/beat"


class Typist(Dialogue):
    interactive = True

    def __init__(self, *answers: str) -> None:
        self.answers = list(answers)
        self.read = ""

    def ask(self, question: str, *, secret: bool = False) -> str:
        self.say(question)
        return self.answers.pop(0)

    def say(self, text: str) -> None:
        self.read += f"{text}\n"


def recovered(folder: Path, **stored: dict) -> Path:
    """Write the settings as `init --from-stores` does, without the key of S2."""
    config = folder / "threefold.toml"
    system = {"name": "shop", "dsn": "host=127.0.0.1 port=1 user=threefold", "password": "file:secrets/role"}
    tables = {"system": system, "keys": {"master": "file:master.key"}, "store": [], **stored}
    for name in ("S1", "S2", "S3"):
        keys = dict.fromkeys(("access_key_id", "secret_access_key"), f"file:secrets/{name}")
        tables["store"].append({"name": name, "url": f"s3://dr/{name}", "endpoint": "http://127.0.0.1:1", **keys})
        store_secret(config, f"secrets/{name}", "" if name == "S2" else f"secret-of-{name}")
    config.write_text(to_text(tables, {path for each in review(tables, folder, {}) for path in each.paths}))
    return config


def test_a_terminal_is_asked_for_each_secret_and_the_receivers_get_a_test(tmp_path: Path) -> None:
    with webhook() as hook, mail_server(tmp_path) as mailbox:
        alerts = {"phone": WITHHELD, "webhook": "file:secrets/S1", "heartbeat": "env:B", "email": ["ops@example.test"]}
        alerts |= with_keys_switched_on(mailbox.settings)
        records = {"dsn": "host=lost user=undo dbname=shop", "password": "file:/etc/undo"}
        config = recovered(tmp_path, alerts=alerts, records=records, recovery={"binaries": "/opt"})
        typist = Typist("", "no URL", f" {hook.url}\u200b", str(tmp_path / "mail.pem"), PASSWORD, BEAT, "of undo")
        SecretQuestions(config, typist, Output()).for_settings()
    settings = load(config)
    assert (len(hook.accepted), len(mailbox.mails), typist.answers) == (1, 1, [])
    assert typist.read.index(alerts["smtp_server"]) < typist.read.index("mail server's password")
    references = settings.alerts.heartbeat, settings.records.password, "file:secrets/S1"
    assert list(map(settings.secret, references)) == [BEAT, "of undo", "secret-of-S1"]
    assert set(settings.records.dsn.split()) == {"host=127.0.0.1", "port=1", "user=undo", "dbname=shop"}
    assert (settings.alerts.phone, settings.recovery.binaries) == (None, None)


def test_without_a_terminal_a_message_names_the_variable(tmp_path: Path, monkeypatch, capsys) -> None:
    config = recovered(tmp_path, alerts={"heartbeat": "file:secrets/alerts.heartbeat", "webhook": BEAT})
    owner = os.geteuid() or 1234
    os.chown(tmp_path / "secrets", owner, -1)
    SecretQuestions(config, Dialogue(), Output()).for_settings()
    assert "Set ALERTS_HEARTBEAT" in unwrapped(capsys.readouterr().err)
    monkeypatch.setenv("ALERTS_HEARTBEAT", BEAT)
    for _ in ("switched off", "in use, without its file"):
        SecretQuestions(config, Dialogue(), Output()).for_settings()
        settings = load(config)
        assert (settings.secret(settings.alerts.heartbeat), settings.alerts.webhook) == (BEAT, None)
        assert (tmp_path / "secrets/alerts.heartbeat").stat().st_uid == owner
        (tmp_path / "secrets/alerts.heartbeat").unlink()


def test_a_lost_store_is_skipped_and_gets_no_secret_of_another(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("S2_KEY", "key")
    monkeypatch.setenv("S2_SECRET", "secret-of-S3")
    questions = SecretQuestions(recovered(tmp_path), typist := Typist("", "old password"), Output())
    questions.for_stores()
    questions.for_role(asks=True)
    assert "key of store S2" in typist.read
    assert (questions.stores, capsys.readouterr().err) == ([], "")
    assert (tmp_path / "secrets/role").read_text() == "old password\n"


def test_a_new_receiver_replaces_the_stored_one_and_keeps_the_other_lines(tmp_path: Path) -> None:
    config = recovered(tmp_path, alerts={"webhook": "env:OLD", "secret": "env:KEY"}, calls={"webhook": "env:CALLS"})
    set_receivers(config, Unattended(alerts={"webhook": "env:FIRST"}))
    set_receivers(config, Unattended(alerts={"webhook": "env:NEW"}))
    tables = with_keys_switched_on(config.read_text())
    assert (tables["alerts"], tables["calls"]) == ({"webhook": "env:NEW"}, {"webhook": "env:CALLS"})


def test_status_says_once_that_a_store_lacks_its_key(tmp_path: Path) -> None:
    config = recovered(tmp_path)
    store_secret(config, "secrets/role", "password")
    store_secret(config, "master.key", b64encode(os.urandom(32)).decode())
    command = [sys.executable, "-m", "threefold", "status", "--config", str(config)]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        config.write_text(re.sub(r"(:|port=)1\b", rf"\g<1>{closed.getsockname()[1]}", config.read_text()))
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    said = unwrapped(done.stdout + done.stderr)
    assert (said.count("no credentials"), said.count("--from-stores")) == (1, 1), said


def test_a_managed_source_gets_its_passwords_after_its_address_was_shown(tmp_path: Path) -> None:
    source = {"dsn": "host=managed.invalid", "password": "file:secrets/S1", "passwords": {"my.app": "env:APP"}}
    config = recovered(tmp_path, source=source)
    assert has_source(load(config), config)
    SecretQuestions(config, typist := Typist("one", "two"), Output()).for_settings()
    settings = load(config)
    assert list(map(settings.secret, (settings.source.password, settings.source.passwords["my.app"]))) == ["one", "two"]
    assert typist.read.index(settings.source.dsn) < typist.read.index("managed database's password")
