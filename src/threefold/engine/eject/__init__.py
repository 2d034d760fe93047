"""`threefold eject`: exports one store as plain base backups and WAL files, which need no Threefold."""
