"""Lets a store send wrong replies for its ``format`` object, as after damage in transit."""

from threefold.storage.quorum.object_keys import FORMAT


def send_wrong_formats(store, replies) -> None:
    """Answers the next reads of ``format`` with ``replies``. None stands for the store's own answer."""
    read, left = store.read, list(replies)

    async def with_wrong_replies(key: str, **options):
        wrong = left.pop(0) if key == FORMAT and left else None
        return await read(key, **options) if wrong is None else wrong

    store.read = with_wrong_replies
