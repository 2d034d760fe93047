"""The storage server's key from the environment."""

from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET, from_environment
from threefold.storage.server.signature_check import AccessKeyPair


def test_a_line_end_is_not_part_of_the_key() -> None:
    """A Secret of Kubernetes that was made from a file has one. The client removes it too."""
    found = from_environment({ENV_KEY: "S3\n", ENV_SECRET: "a secret of some length\r\n"})
    assert found == {"S3": AccessKeyPair("S3", "a secret of some length")}
