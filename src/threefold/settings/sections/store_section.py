"""The tables [[store]], and which stores are at the primary's site, also where the settings do not say."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlsplit

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, model_validator

from threefold.kernel.network.loopback import is_private
from threefold.kernel.store_kinds import CREDENTIALS, STORE_KINDS, StoreKind, kind_of
from threefold.settings.sections.values import Address, Label, Reference, Section, clean, is_place

# The keys that refer to a secret, and the ending of the file in which `threefold init` keeps each.
SECRET_FILES: Final = {key: each.file_ending for key, each in CREDENTIALS.items()}


class Store(Section):
    """One of the three [stores](docs/reference/stores.md). A fourth table is allowed during a replacement.

    The objects are under `URL/NAME/`, with the `name` of [system]. Two stores with equal or nested prefixes in one
    bucket are refused.
    """

    name: Label = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9-]{0,30}$", description="The name in messages, such as S1.")
    url: Annotated[str, AfterValidator(is_place), BeforeValidator(clean)] = Field(
        description="`s3://`, `gs://` or `az://`, then the bucket and a prefix of letters, digits and `._-=`. Or "
        "`sftp://user@host:port/path`, where a path that begins with `/~/` is in the user's home folder."
    )
    endpoint: Address | None = Field(
        default=None,
        description="An S3-compatible server, for path-style requests with signature version 4. Absent: the "
        "provider's.",
    )
    access_key_id: Reference | None = Field(
        default=None,
        description="The access key; for Azure, the storage account. Absent: [the "
        "environment's](docs/reference/stores.md#credentials-environment-variables-proxies).",
    )
    secret_access_key: Reference | None = Field(
        default=None, description="Its secret; for Azure, the account key; for Google, the service account's JSON."
    )
    host_key: Label = Field(
        default="",
        description="Required for SFTP: the fingerprint of the server's host key, which begins with `SHA256:`. "
        "Separate several by commas.",
    )
    private_key: Reference | None = Field(default=None, description="For SFTP: the user's SSH key.")
    key_passphrase: Reference | None = Field(
        default=None, description="For SFTP: the passphrase of an encrypted `private_key`."
    )
    password: Reference | None = Field(
        default=None, description="For SFTP: the user's password, instead of `private_key`."
    )
    ca_file: Path | None = Field(
        default=None, description="A PEM file of certificates to trust for this endpoint, in addition to the system's."
    )
    allow_http: bool = Field(
        default=False, description="Allow plain HTTP to another machine. It is always allowed to this one."
    )
    replaces: Label | None = Field(
        default=None, description="The name of the store that this one [replaces](docs/howto/replace-a-store.md)."
    )
    provider: Label = Field(
        default="", description="The provider's name. One provider and region for all three stores cause a warning."
    )
    region: Label = Field(
        default="", description="The store's region, for which S3 requests are signed. AWS requires it."
    )
    folder: Path | None = Field(default=None, description="The folder that `threefold up` serves as this store.")
    at_site: bool | None = Field(
        default=None,
        description="Whether this store would be lost with the primary's site. Absent: [by its "
        "address](docs/reference/stores.md#stores-at-the-site).",
    )
    lock: bool = Field(
        default=True,
        description="Whether [locks] applies to this store. Set false where the store cannot lock single objects. It "
        "never applies to SFTP.",
    )

    @property
    def is_served_here(self) -> bool:
        """Return whether the store is a folder that `threefold up` serves: a named one, or the default of `init`."""
        return self.folder is not None or (self.provider, self.region) == (f"own-{self.name}", "this-machine")

    @property
    def is_at_site(self) -> bool | None:
        """Return whether the store would be lost with the primary's site, or None if the settings do not say."""
        return True if self.at_site is None and self.is_served_here else self.at_site

    @property
    def kind(self) -> StoreKind:
        return kind_of(self.url)

    @property
    def host(self) -> str:
        """Return the name or address of the store's server; "" for a provider's own endpoint."""
        return urlsplit((self.endpoint or "") if self.kind.is_bucket else self.url).hostname or ""

    @property
    def address(self) -> str:
        """Describe where the store is, for people."""
        server = urlsplit(self.endpoint or "").netloc.rpartition("@")[2]
        return f"{self.url} at {server}" if server else self.url

    @property
    def secret(self) -> str | None:
        """Return the reference to the secret that opens the store; None for the machine's own identity."""
        return self.references.get(self.kind.secret_key(self.references))

    @property
    def references(self) -> dict[str, str]:
        """Return all references to this store's credentials, by their keys."""
        return {key: getattr(self, key) for key in SECRET_FILES if getattr(self, key)}

    @model_validator(mode="after")
    def _keys_of_its_kind(self) -> Store:
        kind = self.kind
        schemes: dict[str, str] = {}  # for each key, the first kind that takes it
        for other in STORE_KINDS.values():
            schemes |= {key: other.scheme for key in other.keys if key not in schemes}
        given = [key for key in schemes if getattr(self, key)]
        for key in given:
            if key not in kind.keys:
                raise ValueError(kind.foreign_key.format(key=key, scheme=schemes[key]))
        if problem := kind.login_problem(given):
            raise ValueError(problem)
        return self


def problem_in(error: ValidationError) -> str:
    """Describe the first invalid key of a store without its value, which may be a secret."""
    problem = error.errors(include_input=False)[0]
    return ": ".join([*map(str, problem["loc"]), problem["msg"].removeprefix("Value error, ")])


def has_private_address(store: Store) -> bool:
    """Return whether the store's server is this machine, or one in a private network."""
    if store.endpoint is None and store.kind.is_bucket:
        return False  # the url names a bucket, and no host
    return is_private(store.endpoint or store.url)


def places_of(stores: Sequence[Store]) -> dict[str, bool | None]:
    """Return for each store whether it would be lost with the primary's site, or None if that is unknown.

    Without ``at_site``, a private address counts as at the site, such as that of a NAS beside two rented stores. If all
    addresses are private, as in a VPN, they show nothing.
    """
    addresses_differ = not all(map(has_private_address, stores))

    def place(store: Store) -> bool | None:
        if store.is_at_site is None and addresses_differ and has_private_address(store):
            return True
        return store.is_at_site

    return {store.name: place(store) for store in stores}
