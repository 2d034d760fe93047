"""`threefold init --database`, in this process, against one server with a Redmine and a Django schema."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import select
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import md5
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support import forked
from tests.support.docs.terminal import TIMEOUT_S
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, Cluster, cluster
from tests.support.storage.files import write_files
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.host.init.for_database import samples, store_trial
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.protect.applications import known_applications
from threefold.settings.sections.sections import Settings, load

pytestmark = pytest.mark.usefixtures("quick_passphrases")
Init = Callable[..., tuple[dict[str, Any], Settings]]

ROLES = f"""CREATE ROLE app LOGIN PASSWORD 'of-the-app'; CREATE ROLE plain LOGIN PASSWORD '{PASSWORD}';
    CREATE ROLE streamer LOGIN REPLICATION PASSWORD 'of-the-streamer' IN ROLE pg_monitor;
    CREATE ROLE owning LOGIN REPLICATION PASSWORD 'of-an-owner'; CREATE SCHEMA AUTHORIZATION owning"""
REDMINE = """CREATE TABLE trackers (); CREATE TABLE issue_statuses ();
    CREATE TABLE attachments (disk_directory, disk_filename, filesize, digest) AS VALUES ('2026/12', 'a.pdf', 1, '');
    GRANT SELECT ON attachments TO app"""
DJANGO = """CREATE TABLE django_migrations (name varchar(255));
    CREATE TABLE "shop_100%" (title varchar(100), "Scan" varchar(100), photo varchar(100));
    INSERT INTO "shop_100%" VALUES ('a.pdf', '2026/12/a.pdf', ''), ('b.pdf', '', '/etc/passwd')"""


@pytest.fixture(scope="module")
def primary() -> Iterator[Cluster]:
    """`init` runs its own event loops, so the tests have none. Only the administrator may connect to `shop`."""
    with asyncio.Runner() as runner:
        running = cluster(18, all_databases=True)
        found = runner.run(running.__aenter__())
        try:
            for each in (ROLES, "CREATE DATABASE redmine_default", "CREATE DATABASE shop"):
                runner.run(found.sql(each))
            runner.run(found.sql(REDMINE, dbname="redmine_default"))
            runner.run(found.sql(f"{DJANGO}; REVOKE CONNECT ON DATABASE shop FROM PUBLIC", dbname="shop"))
            yield found
        finally:
            runner.run(running.__aexit__(None, None, None))


@pytest.fixture(autouse=True)
def no_access_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sites of other tests leave them in the environment, where `init` looks for them."""
    for store in ("S1", "S2", "S3"):
        monkeypatch.delenv(f"{store}_KEY", raising=False)
        monkeypatch.delenv(f"{store}_SECRET", raising=False)


@pytest.fixture
def files(tmp_path: Path) -> Path:
    (tmp_path / "files/2026/12").mkdir(parents=True)
    (tmp_path / "files/2026/12/a.pdf").write_text("a")
    return tmp_path / "files"


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Init:
    """Redmine's usual places are below ``tmp_path``: first an empty folder, then `files`, and `etc` for its keys."""
    redmine = known_applications.presets()["redmine"]
    places = ([f"{tmp_path}/absent", f"{tmp_path}/empty", f"{tmp_path}/files"], [f"{tmp_path}/etc"])
    moved = tuple(replace(each, paths=paths) for each, paths in zip(redmine.files, places, strict=True))
    monkeypatch.setitem(known_applications.presets(), "redmine", replace(redmine, files=moved))
    (tmp_path / "empty").mkdir()

    async def untested(settings: Settings, _: object) -> store_trial.Trial:
        return store_trial.Trial({store.name: store_trial.StoreTrial(0.001) for store in settings.store})

    monkeypatch.setattr(
        store_trial, "_test_stores", untested
    )  # these addresses get no request; see test_init_stores.py

    def run(database: str | None, **options: Any) -> tuple[dict[str, Any], Settings]:
        init(InitOptions(folder=tmp_path / "dr", database=database, as_json=True, **options))
        return json.loads(capsys.readouterr().out.splitlines()[-1]), load(tmp_path / "dr/threefold.toml")

    return run


def _as_app(primary: Cluster) -> str:
    return primary.dsn(user="app", password="of-the-app", dbname="redmine_default")


def _everything_in(folder: Path) -> bytes:
    return b"".join(each.read_bytes() for each in folder.rglob("*") if each.is_file())


def test_the_usual_place_that_has_the_rows_files_is_protected(primary: Cluster, run: Init, files: Path) -> None:
    result, settings = run(_as_app(primary))
    (attachments,) = settings.files
    assert (attachments.name, attachments.path, attachments.database) == ("attachments", str(files), "redmine_default")
    assert "disk_filename" in str(attachments.references)
    assert result["unprotected"] == ["configuration"]
    assert "# NOT PROTECTED: Redmine's keys" in (settings.folder / "threefold.toml").read_text()
    assert settings.model_fields_set == {"folder", "system", "keys", "store", "files"}
    assert settings.system.name == "redmine-default"
    assert b"of-the-app" not in _everything_in(settings.folder)
    warnings = " ".join(result["warnings"])
    assert "cannot look for applications in shop" in warnings
    assert "not the loss of this machine (fire, theft, an attacker), or of the disk that they share" in warnings


def test_a_place_without_the_rows_files_is_not_proposed(primary: Cluster, run: Init) -> None:
    result, settings = run(_as_app(primary))
    assert settings.files == ()
    assert result["unprotected"] == ["attachments", "configuration"]


def test_a_named_folder_that_lacks_files_has_a_warning(primary: Cluster, run: Init, tmp_path: Path) -> None:
    result, _ = run(_as_app(primary), files=[str(tmp_path / "empty")])
    assert "attachments: has 0 of the 1 file in a sample" in result["warnings"][0]


def test_a_link_with_the_rows_files_is_followed_and_another_has_a_warning(
    primary: Cluster, run: Init, files: Path, tmp_path: Path
) -> None:
    (files / "2026").symlink_to((files / "2026").rename(tmp_path / "disk"))
    (files / "other").symlink_to(tmp_path / "empty")
    result, settings = run(_as_app(primary))
    assert settings.files[0].follow == ("2026",)
    assert f"follows the link 2026 to {tmp_path / 'disk'}" in (settings.folder / "threefold.toml").read_text()
    assert result["files"][0]["finding"] == "has 1 of the 1 file in a sample of the rows"
    assert 'set follow = ["2026", "other"]' in result["warnings"][0]


def test_a_file_of_another_size_proves_nothing(primary: Cluster, run: Init, files: Path) -> None:
    (files / "2026/12/a.pdf").write_text("longer")
    result, _ = run(_as_app(primary), files=[str(files)])
    assert "1 with another size" in result["warnings"][0]
    assert "attachments" not in result["unprotected"]


def test_rows_in_a_bucket_and_a_folder_without_rows_have_warnings(
    primary: Cluster, run: Init, files: Path, tmp_path: Path
) -> None:
    tables = """CREATE TABLE agent_bots (); CREATE TABLE channel_web_widgets ();
        CREATE TABLE active_storage_attachments (blob_id) AS VALUES (1);
        CREATE TABLE active_storage_blobs (id, key, byte_size, checksum, service_name)
        AS VALUES (1, 'abcde', 1, '', 'amazon')"""
    asyncio.run(primary.sql("CREATE DATABASE chat"))
    try:
        asyncio.run(primary.sql(tables, dbname="chat"))
        result, settings = run(primary.dsn(dbname="chat"), files=[f"storage={tmp_path / 'empty'}", f"more={files}"])
    finally:
        asyncio.run(primary.sql("DROP DATABASE chat WITH (FORCE)"))
    warnings = " ".join(result["warnings"])
    assert all(each in warnings for each in ("1 row at amazon", "the folder is empty", 'references = "SELECT'))
    assert "storage" in result["unprotected"]
    assert "does not wait for such a file" in result["files"][0]["limit"]
    assert '# references = "SELECT' in (settings.folder / "threefold.toml").read_text()


def test_a_slow_query_still_gives_its_first_rows(primary: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(samples, "_STATEMENT_MS", 1000)
    query = "SELECT n::text AS path FROM generate_series(1, 999) n WHERE n < 300 OR pg_sleep(n) IS NULL"
    assert len(asyncio.run(samples.references(primary.dsn(), "shop", "scans", query))) == 200


def test_a_query_is_kept_if_the_login_may_not_run_it(primary: Cluster, run: Init, files: Path) -> None:
    result, settings = run(primary.dsn(user="plain"), files=[str(files)])
    assert settings.files[0].references
    assert "was not tried" in result["files"][0]["finding"]


def test_django_gets_a_query_from_its_rows_and_the_administrator_is_not_stored(
    primary: Cluster, run: Init, files: Path, tmp_path: Path
) -> None:
    (tmp_path / ".env").write_text("SECRET_KEY=1")
    given = [str(tmp_path / ".env"), f"media={files}", f"exports={tmp_path / 'empty'}"]
    result, settings = run(primary.dsn(dbname="shop", passfile="/nowhere/of-admin"), files=given)
    assert [each["name"] for each in result["applications"]] == ["Django", "Redmine"]
    assert [each.name for each in settings.files] == ["media", "keys", "exports"]
    assert asyncio.run(primary.sql(settings.files[0].references or "", dbname="shop")) == [("2026/12/a.pdf",)]
    assert result["unprotected"] == ["attachments-redmine-default", "configuration-redmine-default"]
    assert conninfo_to_dict(settings.system.dsn)["user"] == "threefold"
    assert len(settings.secret(settings.system.password or "")) > 30
    assert PASSWORD.encode() not in _everything_in(settings.folder)
    # The name of the server's first superuser is kept for `up --admin`, on the sheet, and in the record of the sheet.
    assert (settings.folder / local_files.SUPERUSER).read_text().strip() == "admin"
    naming = {each.name for each in settings.folder.rglob("*") if each.is_file() and b"admin" in each.read_bytes()}
    assert naming == {local_files.SUPERUSER, Path(result["sheet"]).name, f".recovery-sheet-{settings.system.name}.json"}
    assert b"of-admin" not in _everything_in(settings.folder)


@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("text", lambda name: f"{name[:2]}/{name[2:4]}/{name}"),
        ("char(32)", lambda name: f"{name[:2]}/{name[2:]}"),
        ("uuid", lambda name: f"data/{name[0]}/{name[:2]}/{name}.bin"),
        ("varchar", lambda name: f"{name[-2:]}/{name[-4:-2]}/{name}"),
        ("text", lambda name: f"{md5(name.encode()).hexdigest()[:2]}/{name}"),
    ],
)
def test_a_column_with_only_a_name_is_found_if_the_folders_follow_from_it(
    primary: Cluster, run: Init, tmp_path: Path, kind: str, layout: Callable[[str], str]
) -> None:
    table = f"""DROP TABLE IF EXISTS blobs; CREATE TABLE blobs AS
        SELECT md5(n::text)::{kind} AS key, md5((-n)::text) AS other FROM generate_series(1, 60) n"""
    sql = partial(primary.sql, dbname="redmine_default")
    asyncio.run(sql(f"{table}; INSERT INTO blobs VALUES (NULL)"))
    paths = {layout(name) for (name,) in asyncio.run(sql("SELECT key::text FROM blobs WHERE key IS NOT NULL"))}
    write_files(tmp_path / "blobs", dict.fromkeys(paths, b""))
    result, settings = run(primary.dsn(), files=[f"blobs={tmp_path / 'blobs'}"])
    (found,) = (each for each in settings.files if each.name == "blobs")
    assert {path for (path,) in asyncio.run(sql(found.references or ""))} == paths
    assert "its files are named in public.blobs.key" in [each["finding"] for each in result["files"]]


def test_a_folder_of_settings_needs_no_query(primary: Cluster, run: Init, files: Path, tmp_path: Path) -> None:
    write_files(tmp_path, {"redmine/configuration.yml": b"", "proxy/site.conf": b"", "proxy/site.pem": b""})
    result, settings = run(_as_app(primary), files=[str(tmp_path / "redmine"), str(files), str(tmp_path / "proxy")])
    names = {Path(each.path).name: each.name for each in settings.files}
    assert names == {"files": "attachments", "redmine": "configuration", "proxy": "proxy"}
    assert "references" not in " ".join(result["warnings"])
    assert '# references = "SELECT' not in (settings.folder / "threefold.toml").read_text()


@pytest.mark.parametrize(
    ("login", "role", "stored"),
    [
        ({"user": "streamer", "password": "of-the-streamer"}, None, "streamer"),
        ({"user": "owning", "password": "of-an-owner"}, None, "threefold"),
        ({"user": "threefold", "password": "for-later"}, None, "threefold"),
        ({"user": "new", "password": "for-later"}, "new", "new"),
    ],
)
def test_only_a_role_for_threefold_is_stored(
    primary: Cluster, run: Init, login: dict[str, str], role: str | None, stored: str
) -> None:
    result, settings = run(primary.dsn(**login), role=role)
    assert result["role"] == stored
    assert (settings.secret("file:secrets/threefold.password") == login["password"]) == (stored == login["user"])
    assert login["password"] not in (settings.folder / "threefold.toml").read_text() + json.dumps(result)


def test_a_role_that_does_not_exist_never_gets_pgpassword_and_can_have_a_preset(
    primary: Cluster, run: Init, files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    _, settings = run(f"postgresql://threefold@127.0.0.1:{primary.server.port}/redmine_default", application="Redmine")
    assert PASSWORD.encode() not in _everything_in(settings.folder)
    assert settings.files[0].references


def test_a_password_that_the_server_did_not_ask_for_is_not_stored(
    primary: Cluster, run: Init, monkeypatch: pytest.MonkeyPatch
) -> None:
    hba = primary.server.data_dir / "pg_hba.conf"
    hba.write_text("host all trusted 127.0.0.1/32 trust\n" + hba.read_text())
    asyncio.run(primary.sql("CREATE ROLE trusted LOGIN REPLICATION"))
    asyncio.run(primary.set())
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    result, settings = run(f"postgresql://trusted@127.0.0.1:{primary.server.port}/postgres")
    assert result["role"] == "trusted"
    assert PASSWORD.encode() not in _everything_in(settings.folder)


def test_a_missing_path_may_be_misspelt(primary: Cluster, run: Init, tmp_path: Path) -> None:
    with pytest.raises(BadInput) as error:
        run(_as_app(primary), files=[str(tmp_path / "flies")])
    assert error.value.hint.startswith("check its spelling")


def test_a_role_of_that_name_with_another_password_is_reported(primary: Cluster, run: Init) -> None:
    result, _ = run(primary.dsn(), role="streamer")
    assert "streamer exists already" in result["warnings"][0]


def test_stores_of_every_kind(primary: Cluster, run: Init, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("S1_KEY", "key-of-s1")
    monkeypatch.setenv("S1_SECRET", "secret-of-s1")
    stores = [
        "s3://one/crm?endpoint=https://s1.example:9101&region=khi",
        "az://two?access_key_id=account&secret_access_key=env:AZURE_KEY",
        str(tmp_path / "disk"),
    ]
    result, settings = run(_as_app(primary), store=stores, port=(port := free_port(3)))
    one, two, three = settings.store
    assert (one.url, one.endpoint, one.region) == ("s3://one/crm", "https://s1.example:9101", "khi")
    assert settings.secret(one.secret_access_key or "") == "secret-of-s1"
    assert (settings.secret(two.access_key_id or ""), two.secret_access_key) == ("account", "env:AZURE_KEY")
    assert three.endpoint == f"http://127.0.0.1:{result['stores'][0]}"
    assert result["stores"][0] > port
    assert [each.resolve() for each in (settings.folder / "storage").iterdir()] == [tmp_path / "disk"]
    assert any((tmp_path / "disk").iterdir())
    assert three.folder == tmp_path / "disk"
    assert {stat.S_IMODE(each.stat().st_mode) for each in (settings.folder / "secrets").iterdir()} == {0o600}
    assert "secret-of-s1" not in (settings.folder / "threefold.toml").read_text() + json.dumps(result)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"database": None, "store": ["a"]}, "--store needs --database"),
        ({"database": "postgresql://a:hidden@b@c/d"}, "not a connection string"),
        ({"database": "{dsn} password=hidden"}, "rejected the login: password authentication failed"),
        ({"database": "{dsn} dbname=absent"}, '"absent" does not exist'),
        ({"role": "admin", "database": "{admin}"}, "is not stored"),
        ({"role": "admin", "database": "{dsn} user=app password=of-the-app"}, "is not stored"),
        ({"role": "owning", "database": "{admin}"}, "is not stored"),
        ({"database": "{dsn} port={unused}"}, "cannot connect"),
        ({"application": "sap"}, "no preset"),
        ({"name": "My CRM"}, "invalid --name"),
        ({"store": ["gs://a", "gs://b"]}, "three stores are needed, not 2"),
        ({"store": ["s3://k:hidden@a", "gs://b", "gs://c"]}, "contains a secret"),
        ({"store": ["s3://a?access_key_id=k&secret_access_key=hidden", "gs://b", "gs://c"]}, "contains a secret"),
        ({"store": ["s3://a?access_key_id=k", "gs://b", "gs://c"]}, "required together"),
        ({"store": ["s3://a?regoin=b", "gs://b", "gs://c"]}, "unknown key"),
        ({"store": ["https://a", "gs://b", "gs://c"]}, "invalid URL of store S1"),
        ({"store": ["gs://a", "gs://b", "gs://b/c"]}, "S2 and S3 have the same location"),
        ({"store": ["{tmp}/a", "{tmp}/a/b", "gs://c"]}, "S1 and S2 have the same location"),
        ({"store": ["{tmp}/files", "gs://b", "gs://c"]}, "is not empty"),
        ({"store": ["{tmp}/empty", "{tmp}/files/2026/12/a.pdf/b", "gs://c"]}, "cannot create a store"),
        ({"files": ["{tmp}/absent"]}, "no such file"),
        ({"files": ["{tmp}"]}, "overlaps"),
        ({"files": ["a={tmp}/files", "a={tmp}/empty"]}, "twice"),
    ],
)
@pytest.mark.usefixtures("files")
def test_bad_input_leaves_nothing_and_shows_no_secret(
    primary: Cluster, run: Init, tmp_path: Path, options: dict[str, Any], message: str
) -> None:
    words = {"dsn": primary.dsn(user="streamer", password="of-the-streamer"), "admin": primary.dsn()}
    words |= {"tmp": str(tmp_path), "unused": str(free_port())}
    given = {
        name: [each.format(**words) for each in value] if isinstance(value, list) else value and value.format(**words)
        for name, value in ({"database": "{dsn}"} | options).items()
    }
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises((BadInput, Refused, Unavailable), match=message) as error:
        run(**given)
    assert "hidden" not in f"{error.value.message} {error.value.hint}"
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.slow
def test_a_terminal_is_asked_for_what_is_missing(primary: Cluster, files: Path, tmp_path: Path) -> None:
    answers = [
        ("Password of app: ", "mistyped"),
        ("Password of app: ", "of-the-app"),
        ("Store S1 [", "s3://one/crm"),
        ("endpoint", f"https://127.0.0.1:{free_port()}"),
        ("region", ""),
        ("access key id", "key-of-s1"),
        ("secret access key: ", "secret-of-s1"),
        ("Store S2 [", ""),
        ("Store S3 [", str(files)),
        ("Store S3 [", str(files / "2026/12/a.pdf/b")),
        ("Store S3 [", str(tmp_path / "disk")),
        ("at the database's site? [Y/n]", "perhaps"),
        ("at the database's site? [Y/n]", "n"),
        ("for none [", str(tmp_path / "absent")),
        ("cannot read", str(files)),
        ("database_cipher_key", "-"),
        ("a save wait?", "2s"),
        ("at least 5s", ""),
        ("alerts go?", "chat.example"),
        ("not an http or https URL", "http://127.0.0.1:1/secret-path"),
        ("this heartbeat", "monitor"),
        ("not an http or https URL", "http://127.0.0.1:1/beat"),
    ]
    dsn = f"postgresql://app@127.0.0.1:{primary.server.port}/redmine_default"
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "threefold", "init", str(tmp_path / "dr"), "--database", dsn]
    with forked.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True) as process:
        os.close(theirs)
        shown, position = "", 0
        try:
            for question, answer in answers:
                while (found := shown.find(question, position)) < 0:
                    assert select.select([ours], [], [], TIMEOUT_S)[0], f"no {question!r} in:\n{shown}"
                    shown += os.read(ours, 4096).decode()
                position = found + len(question)
                os.write(ours, f"{answer}\n".encode())
            with suppress(OSError):  # the process has closed the terminal
                while more := os.read(ours, 4096):
                    shown += more.decode()
            process.wait()
        finally:
            process.kill()
            os.close(ours)
    assert process.returncode == 0
    assert "of-the-app" not in shown
    assert "secret-of-s1" not in shown
    assert "S2 and S3 are on this machine" in shown
    assert "S1 has not passed its test" in shown
    settings = load(tmp_path / "dr/threefold.toml")
    assert settings.secret(settings.store[0].secret_access_key or "") == "secret-of-s1"
    assert [each.path for each in settings.files] == [str(files)]
    assert settings.store[0].at_site is False
    assert settings.system.max_wait.total_seconds() == 30
    assert settings.secret(settings.alerts.webhook) == "http://127.0.0.1:1/secret-path"
    assert "webhook: the test failed" in shown
    assert settings.secret(settings.alerts.heartbeat) == "http://127.0.0.1:1/beat"
    assert "would tell nobody" in shown
