"""The changes that a system meets after its set-up. Each ends with its repair, so that the life can go on."""
