"""Describes each kind of store: its address, its keys in the settings, its login, and what it can do. Pure.

The settings, `init`, the checks and the recovery sheet ask these descriptions. A kind has one of two forms:

- A *bucket* has the url ``SCHEME://bucket/prefix``, and is reached over HTTP with the clients that
  storage/stores/clients.py creates. Threefold's own storage server is of the kind S3, also if `up` serves it from a
  folder.
- A *folder on a server* has the url ``SCHEME://user@host:port/path``. Its kind names a ``driver``, which opens it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Final, Literal

SHOW_HOST_KEYS: Final = "cat /etc/ssh/ssh_host_*_key.pub | ssh-keygen -lf -"


@dataclass(frozen=True, slots=True, kw_only=True)
class Credential:
    """One part of a store's login. Its ``key`` in [[store]] holds a reference to it."""

    key: str
    role: Literal["id", "secret", "passphrase"]  # an id is shown while it is typed
    variable: Literal["KEY", "SECRET"]  # `init` reads it for the store S1 from S1_KEY or S1_SECRET
    file_ending: str  # `init` keeps it in secrets/S1.ENDING
    is_file: bool = False  # it has several lines, so the user names a file
    question: str = ""
    advice: str = ""  # is shown before the question
    default_variables: tuple[str, ...] = ()  # the first that is set proposes the answer
    if_missing: str = ""  # is shown after an empty answer, and the question is repeated
    on_sheet: str = ""  # its words on the recovery sheet; {key} and {secret} stand for the two variables


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreKind:
    """The description of one kind of store."""

    scheme: str
    url_form: str  # for messages about the settings
    provider: str = ""  # the failure domain of a store that names neither a provider nor a server
    guide: str = "docs/howto/stores"

    # Its settings and its login.
    keys: tuple[str, ...] = ()  # the keys of [[store]] that it takes, without those that every kind takes
    query_keys: tuple[str, ...] = ()  # the keys that a value of --store may have
    foreign_key: str = "`{key}` needs an {scheme}:// url"  # the error for a key of the kind with that scheme
    credentials: tuple[Credential, ...] = ()  # in the order of the questions
    login_problem: Callable[[Collection[str]], str] = lambda _: ""  # why these keys are no whole login, or ""
    has_account: bool = False  # access_key_id names an account, which is a part of the address and no secret

    # The provider's own variables, which apply to a store without a secret in the settings.
    identity_variables: frozenset[str] = frozenset()  # they set the identity of requests, but not their address
    secret_variables: tuple[str, ...] = ()  # those that hold a key
    file_variables: tuple[str, ...] = ()  # those that name a file with a key

    # How it is reached.
    usual_host: str = ""  # of a bucket without an endpoint; {region} and {account} are filled in
    driver: str = ""  # of a folder on a server: its `ServerDriver`, as "module:class" below storage/stores
    port: int = 0  # of a server whose url names none

    # What it can do.
    speaks_s3: bool = False  # it has regions and redirects, and takes Threefold's own requests for locks and versions
    no_versions: str = "Threefold reads no versions on this kind of store"  # the reason, unless it speaks S3
    has_keeper: bool = False  # threefold-sftp can run on its server, and keep what is deleted
    needs_marker: bool = False  # an empty folder can be an unmounted disk (settings/store_markers.py)

    @property
    def is_bucket(self) -> bool:
        """Return whether stores of this kind are buckets. Only those have a provider's prices, and tell their time."""
        return not self.driver

    def credential(self, key: str) -> Credential:
        """Return what a key of [[store]] refers to, as this kind asks for it."""
        return next((each for each in self.credentials if each.key == key), CREDENTIALS[key])

    def secret_key(self, keys: Collection[str]) -> str:
        """Return which of these keys of [[store]] has the secret that opens the store, or else the kind's last one."""
        possible = [each.key for each in self.credentials if each.role == "secret"]
        return next((key for key in possible if key in keys), possible[-1])


def _variables(prefix: str, names: str) -> frozenset[str]:
    return frozenset(f"{prefix}_{name}" for name in names.split())


_OR_IDENTITY: Final = "[this machine's identity]"
_TOGETHER: Final = "access_key_id and secret_access_key are required together"
_BUCKET_KEYS: Final = ("endpoint", "access_key_id", "secret_access_key", "ca_file", "allow_http", "folder")
_BUCKET_QUERY: Final = (
    *("endpoint", "region", "provider", "ca_file", "allow_http", "at_site"),
    *("access_key_id", "secret_access_key"),
)
_KEY_ID: Final = Credential(key="access_key_id", role="id", variable="KEY", file_ending="key")
_SECRET: Final = Credential(key="secret_access_key", role="secret", variable="SECRET", file_ending="secret")
_NO_LOCKS: Final = "Threefold sets no locks at {}; its soft delete may have kept deleted objects (docs/howto/stores/{})"

S3: Final = StoreKind(
    scheme="s3",
    url_form="s3://bucket/prefix",
    provider="aws",
    keys=_BUCKET_KEYS,
    query_keys=_BUCKET_QUERY,
    credentials=(
        replace(_KEY_ID, question=f"access key id {_OR_IDENTITY}"),
        replace(_SECRET, question="secret access key", on_sheet="its access key ({key}, {secret})"),
    ),
    login_problem=lambda keys: _TOGETHER if (_KEY_ID.key in keys) != (_SECRET.key in keys) else "",
    identity_variables=_variables(
        "AWS",
        """ACCESS_KEY_ID SECRET_ACCESS_KEY SESSION_TOKEN ROLE_ARN ROLE_SESSION_NAME WEB_IDENTITY_TOKEN_FILE
        ENDPOINT_URL_STS CONTAINER_CREDENTIALS_RELATIVE_URI CONTAINER_CREDENTIALS_FULL_URI
        CONTAINER_AUTHORIZATION_TOKEN_FILE METADATA_ENDPOINT IMDSV1_FALLBACK""",
    ),
    secret_variables=("AWS_SECRET_ACCESS_KEY",),
    usual_host="s3.{region}.amazonaws.com",
    speaks_s3=True,
)

GOOGLE: Final = StoreKind(
    scheme="gs",
    url_form="gs://bucket/prefix",
    provider="google",
    guide="docs/howto/stores/google.md",
    keys=_BUCKET_KEYS,
    query_keys=_BUCKET_QUERY,
    credentials=(
        replace(
            _SECRET,
            is_file=True,
            question=f"file with the service account's key {_OR_IDENTITY}",
            advice="Outside Google Cloud, the bucket needs a service account's key. Newer organisations must first "
            "allow such keys: docs/howto/stores/google.md",
            on_sheet="the JSON key of its service account ({secret})",
        ),
    ),
    identity_variables=_variables(
        "GOOGLE", "APPLICATION_CREDENTIALS SERVICE_ACCOUNT SERVICE_ACCOUNT_PATH SERVICE_ACCOUNT_KEY"
    ),
    file_variables=("GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"),
    usual_host="storage.googleapis.com",
    no_versions=_NO_LOCKS.format("Google", "google.md"),
)

AZURE: Final = StoreKind(
    scheme="az",
    url_form="az://container/prefix",
    provider="azure",
    guide="docs/howto/stores/azure.md",
    keys=_BUCKET_KEYS,
    query_keys=_BUCKET_QUERY,
    credentials=(
        replace(
            _KEY_ID,
            question="storage account",
            default_variables=("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT"),
            if_missing="The account is required. It begins the container's address: ACCOUNT.blob.core.windows.net",
        ),
        replace(_SECRET, question=f"account key {_OR_IDENTITY}", on_sheet="its key ({secret})"),
    ),
    # A managed identity needs the account without a key.
    login_problem=lambda keys: _TOGETHER if _SECRET.key in keys and _KEY_ID.key not in keys else "",
    has_account=True,
    identity_variables=_variables(
        "AZURE",
        """STORAGE_ACCOUNT_NAME STORAGE_ACCOUNT_KEY STORAGE_ACCESS_KEY STORAGE_SAS_KEY STORAGE_SAS_TOKEN
        STORAGE_TOKEN STORAGE_CLIENT_ID STORAGE_CLIENT_SECRET STORAGE_TENANT_ID STORAGE_AUTHORITY_HOST CLIENT_ID
        CLIENT_SECRET TENANT_ID AUTHORITY_HOST FEDERATED_TOKEN_FILE MSI_ENDPOINT IDENTITY_ENDPOINT OBJECT_ID
        MSI_RESOURCE_ID USE_AZURE_CLI CREDENTIAL_TYPE""",
    )
    | {"IDENTITY_ENDPOINT"},
    secret_variables=("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY"),
    usual_host="{account}.blob.core.windows.net",
    no_versions=_NO_LOCKS.format("Azure", "azure.md"),
)


def _sftp_login_problem(keys: Collection[str]) -> str:
    if ("private_key" in keys) == ("password" in keys):
        return "an sftp:// url needs either private_key or password"
    if "key_passphrase" in keys and "private_key" not in keys:
        return "key_passphrase needs private_key"
    if "host_key" not in keys:
        return f'an sftp:// url needs host_key = "SHA256:..."; the server shows it: {SHOW_HOST_KEYS}'
    return ""


# Its questions depend on the server's answer and on the key, so host/init/for_database/sftp.py asks them.
SFTP: Final = StoreKind(
    scheme="sftp",
    url_form="sftp://user@host/path",
    keys=("host_key", "private_key", "key_passphrase", "password"),
    query_keys=("host_key", "private_key", "key_passphrase", "password", "at_site", "provider", "region"),
    foreign_key="`{key}` is for a bucket; an sftp:// url takes host_key, and private_key or password",
    credentials=(
        Credential(
            key="private_key",
            role="secret",
            variable="KEY",
            file_ending="secret",
            is_file=True,
            on_sheet="the file of the user's private key ({key})",
        ),
        Credential(
            key="key_passphrase",
            role="passphrase",
            variable="SECRET",
            file_ending="passphrase",
            on_sheet="its passphrase ({secret})",
        ),
        replace(_SECRET, key="password", on_sheet="the user's password ({secret})"),
    ),
    login_problem=_sftp_login_problem,
    driver="sftp.sftp_driver:SftpDriver",
    port=22,
    no_versions="an SFTP server hides nothing; what threefold-sftp keeps is read with --as-of",
    has_keeper=True,
    needs_marker=True,
)

# By scheme, in the order in which messages list them.
STORE_KINDS: Final = {kind.scheme: kind for kind in (S3, GOOGLE, AZURE, SFTP)}
BUCKET_SCHEMES: Final = tuple(scheme for scheme, kind in STORE_KINDS.items() if kind.is_bucket)
# By their keys. Kinds that share a key give it the same role and the same file.
CREDENTIALS: Final = {each.key: each for kind in STORE_KINDS.values() for each in kind.credentials}
FILE_VARIABLES: Final = tuple(name for kind in STORE_KINDS.values() for name in kind.file_variables)
_NO_KIND: Final = StoreKind(scheme="", url_form="")


def kind_of(url: str) -> StoreKind:
    """Return the kind that a url names. A path, or a url with an unknown scheme, gets a kind that can do nothing."""
    scheme, colon, _ = url.strip().lower().partition(":")
    return STORE_KINDS.get(scheme, _NO_KIND) if colon else _NO_KIND


def url_forms() -> str:
    """List the forms of ``url`` in the settings: "s3://bucket/prefix, gs://bucket/prefix, … or sftp://…"."""
    *others, last = (kind.url_form for kind in STORE_KINDS.values())
    return f"{', '.join(others)} or {last}"


def option_forms(*others: str, only_buckets: bool = False) -> str:
    """List the forms of --store, and then the ``others``. Only the first bucket is written out."""
    forms = [f"{S3.scheme}://BUCKET/PREFIX", *(f"{scheme}://..." for scheme in BUCKET_SCHEMES[1:])]
    if not only_buckets:
        forms += [f"{scheme}://USER@HOST/PATH" for scheme in STORE_KINDS if scheme not in BUCKET_SCHEMES]
    *first, last = *forms, *others
    return f"{', '.join(first)} or {last}"
