"""A folder on an SFTP server as a store. Each object is a file; docs/explanation/sftp.md says why that is safe.

Begin with sftp_store.py, which implements `ObjectStore` with object_writer.py, object_reader.py and paged_listing.py.
They share remote_folder.py, which knows the paths and the marker. sftp_failures.py has the reasons and hints, and
host_keys.py parses the host key. admin.py has the steps that a person asks for. kept.py reads what a server with
threefold-sftp keeps. sftp_driver.py offers the store and those steps to the code that serves all kinds of stores.

Below them, ssh_connection.py keeps one connection for each login, and notices a silent server. ssh_login.py connects
when stores/connecting allows it, checks the host's key and logs in. sftp_session.py sends the requests of packets.py,
and limits the bytes in flight.

sftp_program.py is threefold-sftp, which a rented server runs to keep what is deleted. It imports nothing of Threefold.

The library asyncssh is slow to import. Other packages import only host_keys.py and sftp_failures.py at the top of a
file.
"""
