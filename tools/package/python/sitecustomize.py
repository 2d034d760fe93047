"""Adapts the package's Python to its folder and to the machine. Each process runs this first, so it imports little.

The machine's time zones and certificate authorities come first. The package's own are for a machine that has none.
"""
# ruff: noqa: PTH120 - pathlib is slow to import

import os
import sys

_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Red Hat, Fedora
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
MACHINE_AUTHORITIES = next(filter(os.path.exists, _BUNDLES), None)

sys.path.append(f"{os.path.dirname(sys.prefix)}/libraries")
sys.dont_write_bytecode = True
os.environ["PYTHONTZPATH"] = f"/usr/share/zoneinfo:{sys.prefix}/share/zoneinfo"
if MACHINE_AUTHORITIES is None:
    os.environ.setdefault("SSL_CERT_FILE", f"{sys.prefix}/ssl/cacert.pem")  # the store client also reads it
