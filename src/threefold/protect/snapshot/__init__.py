"""`threefold snapshot`: takes a base backup, whole or only its changed blocks, and stores it in the vault.

Begin with take_snapshot.py, which has the steps and says why their order is safe. It reads the primary or a standby
through server_link.py, which refuses a backup that would be incomplete. parent.py decides whether only the changes
since an earlier snapshot are read.

The data then passes through three modules. tar.py splits the stream into files, changed_blocks.py turns the changed
blocks of an incremental backup into chunks and patches, and snapshot_packer.py makes chunks and packs and uploads them
at the user's rates. storage/line keeps the uploads from delaying commits.

At the end, backup_manifest.py checks that every file arrived unchanged, and settled.py waits until the snapshot's WAL
is on two stores. page_check.py judges the pages that page_headers.py has found empty or invalid, and damaged_pages.py
records the damage. The manifest (storage/vault/manifest.py) is written last, with the server's configuration from
server_configuration.py. needed_log.py lets the vault check that no prune has deleted that WAL.
"""
