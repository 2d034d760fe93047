"""Makes objects visible again that an attacker has hidden in a bucket with versions: `threefold store unhide`.

A retention lock keeps a version, but does not stop delete markers and newer versions on top of it. `store_pass.py`
copies the right version of each key to the top, by the rules of `version_rules.py`. `authenticity.py` verifies a
version, with the keys that it opens from the versions. `signs.py` lets other commands notice that objects are hidden.
"""
