"""The application's files in the stores: versions, their journal and manifests (docs/reference/format-files.md)."""
