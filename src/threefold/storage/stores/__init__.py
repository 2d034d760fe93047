"""The clients of S3, Google and Azure behind one interface (store.py). A new kind of store begins here."""
