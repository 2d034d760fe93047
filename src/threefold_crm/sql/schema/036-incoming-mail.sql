-- Every e-mail message that arrived, and what became of it. A row is never deleted, and an erasure empties it: its
-- fingerprint prevents that the message is filed a second time.
CREATE TABLE crm.incoming_mail (
    id             uuid PRIMARY KEY,
    fingerprint    bytea NOT NULL UNIQUE CHECK (octet_length(fingerprint) = 32),
    arrived_at     timestamptz NOT NULL,        -- in the mailbox
    filed_at       timestamptz NOT NULL DEFAULT now(),
    dismissed_at   timestamptz,
    outcome        text NOT NULL CHECK (outcome IN ('issue', 'answer', 'note', 'set aside', 'dismissed', 'erased')),
    category       text NOT NULL DEFAULT '',    -- why it was set aside (mail_in/screening.py)
    reason         text NOT NULL DEFAULT '',
    sender         text NOT NULL DEFAULT '',    -- the address, in lower case
    sender_name    text NOT NULL DEFAULT '',
    subject        text NOT NULL DEFAULT '',
    preview        text NOT NULL DEFAULT '',    -- the start of the text of a message that was set aside
    quoted         text NOT NULL DEFAULT '',    -- earlier messages that the text repeats
    warning        text NOT NULL DEFAULT '',
    receipt        boolean NOT NULL DEFAULT false,
    contact_id     uuid,                        -- the sender; for a bounce, the recipient
    record_kind    text,                        -- the case
    record_id      uuid,
    interaction_id uuid,
    raw            bytea                        -- the source of a message that was set aside
);
CREATE INDEX incoming_mail_newest ON crm.incoming_mail (filed_at, id);
CREATE INDEX incoming_mail_set_aside ON crm.incoming_mail (filed_at, id) WHERE outcome = 'set aside';
CREATE INDEX incoming_mail_dismissed ON crm.incoming_mail (dismissed_at)
    WHERE outcome = 'dismissed' AND raw IS NOT NULL;
CREATE INDEX incoming_mail_sender ON crm.incoming_mail (sender, arrived_at);
CREATE INDEX incoming_mail_contact ON crm.incoming_mail (contact_id);
CREATE INDEX incoming_mail_record ON crm.incoming_mail (record_id);
CREATE INDEX incoming_mail_interaction ON crm.incoming_mail (interaction_id);

-- The position in each IMAP folder. It changes in the transaction that files a message, so a recovery to an earlier
-- time sets it back together with the messages.
CREATE TABLE crm.mailboxes (
    name         text PRIMARY KEY,              -- user, server and folder
    interval_s   real NOT NULL,
    uid_validity bigint,                        -- null until the first connection
    last_uid     bigint NOT NULL DEFAULT 0,     -- the last message that was filed
    new_from_uid bigint NOT NULL DEFAULT 0,     -- a message with a lower UID is filed only if it arrived on or after
    since        date,                          -- this day
    skipped      integer NOT NULL DEFAULT 0,    -- the number of older messages at the first connection
    checked_at   timestamptz,                   -- the last success
    failed_at    timestamptz,
    error        text NOT NULL DEFAULT '',
    hint         text NOT NULL DEFAULT ''
);
