"""The quorum log: WAL on two of three stores, with epochs and seals (docs/explanation/quorum-log.md)."""
