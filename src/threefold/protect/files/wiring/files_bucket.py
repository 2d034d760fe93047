"""Opens the bucket of a file set from the settings."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from threefold.kernel.disk.variables_file import refresh_variables
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.protect.files.sources.bucket import Bucket
from threefold.settings.components import store_configs
from threefold.settings.no_credentials import key_variables
from threefold.settings.sections.files import FileSet
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.address import StoreConfig, shares_objects

_RETRIES: Final = 3


def open_bucket(settings: Settings, files: FileSet) -> Bucket:
    """Does not connect. Raises BadInput."""
    config = _read_config(settings, files)
    try:
        bucket = Bucket(config, files.exclude, partial(_read_config, settings, files))
    except BadInput as error:
        raise BadInput(f"invalid bucket in [[files]]: {error.message}", hint=error.hint) from None
    for store in store_configs(settings):
        if shares_objects(config, store):
            raise BadInput(
                f"the set {files.name} overlaps store {store.name}, so the agent would store its own copies",
                hint="name only the application's prefix in `path`, or give the store another bucket",
            )
    return bucket


def _read_config(settings: Settings, files: FileSet) -> StoreConfig:
    """Read the bucket's present key, and return its configuration. Raises BadInput, Refused."""
    with suppress(ThreefoldError):  # the variables keep their values
        refresh_variables(key_variables(files.path, files.access_key_id, files.secret_access_key))
    return StoreConfig(
        name=files.name,
        url=files.path,
        endpoint=files.endpoint,
        access_key_id=settings.secret(files.access_key_id) if files.access_key_id else None,
        secret_access_key=settings.secret(files.secret_access_key) if files.secret_access_key else None,
        region=files.region,
        ca_file=settings.path(files.ca_file) if files.ca_file else None,
        allow_http=files.allow_http,
        retries=_RETRIES,
    )
