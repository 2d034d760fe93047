"""A statement that sets one e-mail aside without a mailbox."""

SET_ASIDE_SQL = (
    "INSERT INTO crm.incoming_mail (id, fingerprint, arrived_at, outcome)"
    " VALUES (gen_random_uuid(), sha256(random()::text::bytea), now(), 'set aside') RETURNING id"
)
