"""The optional parts of Threefold, each in a folder of its own. A system is protected and recovered without them."""
