"""The application's files on a host: the agent that stores them, and their restore (docs/explanation/files.md)."""
