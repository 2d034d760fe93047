"""`threefold storage serve`: an S3 server for a plain disk. It is one store among others, and reads no object.

Begin with engine.py, which has the operations on objects and the rule that every response reflects only durable state.
It records each change with write_ahead_journal.py, in the files of journal_file.py, whose format is in
journal_format.py and object_metadata.py. object_index.py is the index in memory, which journal_replay.py rebuilds at a
start, and journal_compaction.py frees the space of dead records. Large objects are files of their own, in blobs.py.
durable_io.py has the durable file operations.

A request arrives in http.py, and s3_api.py handles it. signature_check.py verifies its signature with the keys of
access_key_file.py. payload.py verifies the body, and writes a large one to its file. s3.py parses and formats S3's
names, errors and XML. multipart.py handles uploads in parts. The creates that commits wait for can instead arrive
through frame_receiver.py.

server_process.py puts these parts together, runs the process and reports its state.
"""
