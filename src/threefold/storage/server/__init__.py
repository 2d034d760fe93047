"""`threefold storage serve`: an S3 server for a plain disk. One store among others; it imports only the kernel."""
