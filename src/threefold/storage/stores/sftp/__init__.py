"""A folder on an SFTP server as a store. Each object is a file; docs/explanation/sftp.md says why that is safe.

Begin with store.py, which implements `ObjectStore` with writing.py, reading.py, listing.py and writing.py. They share
folder.py, which knows the paths and the marker. writing.py has the files from which objects are made. failures.py
has the reasons and hints, and address.py parses the settings. admin.py has the steps that a person asks for.
kept.py reads what a server with threefold-sftp keeps.

Below them, connection.py keeps one connection for each login. connection.py notices a silent server, and login.py
connects when stores/connecting allows it, checks the host's key and logs in. session.py sends the requests of
packets.py, and session.py limits the bytes in flight.

The library asyncssh is slow to import. Other packages import only address.py and failures.py at the top of a file.
"""
