"""Each description of a kind of store fits the settings and the clients. These tests show what a new kind lacks."""

import pytest

from threefold.kernel.store_kinds import CREDENTIALS, STORE_KINDS, StoreKind, kind_of
from threefold.settings.sections.store_section import Store
from threefold.storage.stores import clients
from threefold.storage.stores.open_store import ServerDriver, driver_of

each_kind = pytest.mark.parametrize("kind", STORE_KINDS.values(), ids=list(STORE_KINDS))


@each_kind
def test_its_keys_are_keys_of_the_section(kind: StoreKind) -> None:
    assert {*kind.keys, *kind.query_keys} <= Store.model_fields.keys()
    assert {each.key for each in kind.credentials} <= set(kind.keys)


@each_kind
def test_a_shared_key_has_one_role_and_one_file(kind: StoreKind) -> None:
    for each in kind.credentials:
        assert (each.role, each.file_ending) == (CREDENTIALS[each.key].role, CREDENTIALS[each.key].file_ending)


@each_kind
def test_it_has_a_client(kind: StoreKind) -> None:
    if kind.is_bucket:
        assert kind.scheme in clients._CLIENTS
    else:
        assert isinstance(driver_of(kind), ServerDriver)


@pytest.mark.parametrize("text", ["s3", "/srv/files", "ftp://ann@nas/dr"])
def test_a_path_or_another_scheme_has_no_kind(text: str) -> None:
    assert kind_of(text) not in STORE_KINDS.values()
