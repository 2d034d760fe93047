"""Finds the files that ransomware has damaged, and their last good versions.

`set_examination.py` reads the journal and the content. `file_damage.py` decides which changes are damage, and
`good_versions.py` which version each path gets. The rules for a single file are in storage/files/content.py.
"""
