"""`threefold snapshot`: takes a base backup, whole or only its changed blocks, and stores it in the vault."""
