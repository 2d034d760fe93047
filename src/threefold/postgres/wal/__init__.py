"""Reads and rewrites the bytes of the write-ahead log: pages, records, rows and timelines.

Begin with layout.py, which describes segments, pages and records, and finds where complete records end. timeline.py
parses the history files of timelines. Together they show whether a primary continues the log.

To find rare records in much WAL, page_search.py finds their pages, and record_search.py parses those pages and can
replace a record's bytes. Three modules use that: timed_records.py for commits and other records with a time,
tablespace_records.py for CREATE TABLESPACE, and database_records.py for databases that are dropped or copied.

To follow the changes of rows, splitter.py splits a stream of WAL into records, and heap.py decodes them into the events
of heap_events.py. heap_counts.py counts the changed rows of each transaction. heap_values.py also compares their old
and new versions, by the rule of ciphertext.py. pg_class.py finds the names of relations in the WAL, in pages that
page_images.py decompresses. page_fates.py finds what has last happened to a page.

For speed, compiled_source.py joins splitter.py, page_search.py and the readers heap*.py into one module that mypyc
compiles. Callers import these readers from readers.py, which takes the compiled ones if they were built.
"""
