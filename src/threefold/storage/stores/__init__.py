"""The clients of S3, Google Cloud Storage, Azure Blob Storage and SFTP, behind one interface.

Begin with store.py, which defines the interface and its answers, of which "unknown" is one. open_store.py opens a store
from its settings (address.py), with clients that clients.py creates. The result is the `RemoteStore` of remote.py,
which chooses a client for each request. failures.py decides which errors are definite answers, and has the advice for
the user. kernel/store_kinds.py describes each kind of store. The package sftp has the whole client for SFTP.

A commit waits for the creates of storage/quorum/log_writer.py. They go to Threefold's own storage server through
frame_stream.py, and otherwise through remote.py. On S3 with fixed credentials, remote.py sends small creates with
s3_direct.py over the connections of http_pool.py, large creates with s3_bulk.py, and retention locks with s3_lock.py.
The library obstore sends all other requests. redirect.py finds a bucket that has another address. environment.py hides
foreign environment variables from obstore, and clients.py explains why it refuses Google's credentials.

Three modules make a slow line work. connection_observer.py asks the kernel about progress and delay. With that,
time_limits.py decides when a request is late, and lengthens the callers' time limits. downlink.py holds back the reads
of further copies.

The package connecting decides when and where a connection is opened, for all processes of the machine.

Two wrappers have the same interface as a store: observed.py measures the requests for health.py, and locking.py adds
retention locks. new_keys.py gives an observed store another client when its access key has changed. store_time.py asks
for the stores' time.

Callers share four helpers. confirm.py resolves an ambiguous create by reading the object back, and reads.py reads a
verified copy from the fastest store. fan_out.py queries all stores with a deadline, and beacons.py uses that for the
objects in which processes report their state. reserve.py keeps room for a prune on a store with a quota.

probe.py tests whether a store may vote, and lock_proof.py whether its retention locks hold. keeping_probe.py tests
whether it keeps deleted objects, and keeping.py judges a bucket's answers. After an attack, recover/attack/unhide uses
bucket_versions.py and object_version.py to bring back the objects that a versioned bucket hides. past.py uses them, and
sftp/kept.py, to show a store as it was at an earlier time.
"""
