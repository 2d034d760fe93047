"""The services of a folder get the variables of the shell."""

import pytest

from tests.support.service.command import threefold, write_secret
from tests.support.sites.settings_text import load_good
from threefold.host.systemd.shell_variables import keep_variables
from threefold.kernel.disk.variables_file import read_variables
from threefold.kernel.errors import BadInput

NEEDED = {
    "AWS_ACCESS_KEY_ID": "id",
    "AWS_SECRET_ACCESS_KEY": "hush-1",
    "ROLE": "hush-2",
    "https_proxy": "http://hush@p",
}
PERSONAL = {"PGPASSWORD": "a", "THREEFOLD_PASSPHRASE": "b", "AZURE_STORAGE_ACCOUNT_KEY": "c", "OTHER_TOKEN": "d"}


def test_what_the_services_need_is_kept_in_a_private_file_and_not_in_a_unit(tmp_path):
    load_good(tmp_path, system='password = "env:ROLE"')
    (units := tmp_path / "units").mkdir()
    file, install = tmp_path / "threefold.env", ("service", "install", tmp_path, "--unit-dir", units)
    assert "no key for S1" in threefold(*install, "--dry-run", ROLE="x").stderr
    assert not file.exists()

    done = threefold(*install, **NEEDED, **PERSONAL, PATH="/opt/pg/bin:.:/usr/bin")
    assert done.code == 0, done
    kept = read_variables(file)  # refuses a file that others can read
    assert kept.items() >= NEEDED.items()
    assert kept.keys().isdisjoint(PERSONAL)
    assert kept["PATH"].startswith("/opt/pg/bin:/usr/bin:")
    assert "hush" not in "".join([done.stdout, done.stderr, *(each.read_text() for each in units.iterdir())])

    assert threefold(*install, AWS_SECRET_ACCESS_KEY="another", AWS_SESSION_TOKEN="t").code == 0
    assert read_variables(file) == kept


def test_values_survive_the_file_or_are_refused(tmp_path):
    file = write_secret(tmp_path / "threefold.env", "A='old\nvalue'\nOWN=1")
    values = {"A": '{"key":\n"a\\nb"}', "B": "it's", "C": " $x #\nOWN=2"}
    keep_variables(file, values, file.owner())
    with pytest.raises(BadInput, match="cannot keep D"):
        keep_variables(file, {"D": "'\""}, file.owner())
    assert read_variables(file) == values | {"OWN": "1"}
    assert "old" not in file.read_text()
