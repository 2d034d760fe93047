"""Threefold: when the CRM says "saved", the change is on two of three independent storage servers."""


def __getattr__(name: str) -> str:
    if name != "__version__":
        raise AttributeError(name)
    from threefold.kernel.version import version  # noqa: PLC0415

    return version()
