"""Opens the bucket of a file set from the settings."""

from __future__ import annotations

from typing import Final

from threefold.assembly.bootstrap.components import store_configs
from threefold.assembly.settings.files import FileSet
from threefold.assembly.settings.sections import Settings
from threefold.engine.files.bucket import Bucket
from threefold.kernel.errors import BadInput
from threefold.storage.stores.address import StoreConfig, shares_objects

_RETRIES: Final = 3


def open_bucket(settings: Settings, files: FileSet) -> Bucket:
    """Does not connect. Raises BadInput."""
    config = StoreConfig(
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
    try:
        bucket = Bucket(config, files.exclude)
    except BadInput as error:
        raise BadInput(f"invalid bucket in [[files]]: {error.message}", hint=error.hint) from None
    for store in store_configs(settings):
        if shares_objects(config, store):
            raise BadInput(
                f"the set {files.name} overlaps store {store.name}, so the agent would store its own copies",
                hint="name only the application's prefix in `path`, or give the store another bucket",
            )
    return bucket
