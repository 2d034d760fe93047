"""Snapshots: base backups, stored as encrypted, deduplicated chunks in packs (docs/reference/formats.md#snapshots).

**The format.** chunker.py cuts files into chunks and names each by its content. pack.py puts many chunks into one
object. manifest.py defines the object that lists a snapshot's files and the location of each chunk. A manifest can also
have the changed blocks of a file (patches.py), the server's settings (server_record.py) and its damaged pages.

**Writing and reading.** chunk_store.py has `Vault`, which lists the snapshots, publishes a manifest, and reads chunks
for a recovery. uploads.py brings each object to two stores, and presence.py finds out which stores have one.
protect/snapshot/take_snapshot.py takes a snapshot with these. postgres_manifest.py writes PostgreSQL's own backup
manifest for a snapshot.

**Upkeep.** retention.py decides which snapshots to keep. delete_intents.py explains why a prune and a new snapshot can
run at the same time, and how a snapshot that loses this race is withdrawn. revisions.py names the manifests that a
repack writes, and vault_validation.py verifies an object before it is copied. copy_records.py has the pins, and the
record of the gaps between old copies; stored_copy_records.py reads them.
"""
