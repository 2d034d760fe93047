"""`threefold status` suggests `threefold up` if that runs the servers and is stopped."""

from types import SimpleNamespace

from threefold.cli.status.run import up_is_stopped
from threefold.supervisor.up_lock import hold_up_lock


def test_up_is_suggested_only_for_its_own_folder_while_it_is_stopped(tmp_path):
    found = SimpleNamespace(folder=tmp_path, store=[SimpleNamespace(name="S1"), SimpleNamespace(name="S2")])
    assert not up_is_stopped(found)  # the stores are not in the folder
    for store in found.store:
        (tmp_path / "storage" / store.name).mkdir(parents=True)
    assert up_is_stopped(found)
    with hold_up_lock(tmp_path, None):
        assert not up_is_stopped(found)
    assert up_is_stopped(found)
