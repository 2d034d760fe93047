"""The application's files in the stores: versions, their journal and manifests (docs/reference/formats.md#files).

A *set* is a protected folder, file or bucket. The files agent (protect/files/storing/files_agent.py) stores a *version*
of a path whenever it changes, in an *entry* of the set's *journal*. Each start of an agent is a *run* of that journal.
From time to time, a *manifest* replaces the journal so far.

**The format.** set_keys.py lists the objects, file_version.py defines a version (with extended_attributes.py), and
set_objects.py the entries and manifests. set_stores.py reads and creates these objects on two of three stores.

**Storing a file.** journal_writer.py begins a run, which fences the earlier agent, and appends the entries.
pack_writer.py puts their content into packs.

**Restoring a file.** catalogue.py loads the newest manifest and, with journal_reader.py, the entries after it, into a
temporary database (version_table.py). choice.py decides which version of each path belongs to a recovery's target, and
explains why that keeps the promise. set_stores.py verifies the content, and protect/files/restoring/files_restore.py
writes it. single_files.py writes and adds the changes that only one store could get.

**Damage.** replacements.py finds which content has replaced which, content_reader.py reads it, and content.py decides
whether it is ciphertext.

**Upkeep.** compaction.py writes a new manifest, and decides what prune may delete.
"""
