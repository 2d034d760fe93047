ALTER TABLE crm.outgoing_mail
    ADD COLUMN held        boolean NOT NULL DEFAULT false,  -- the last refusal concerned the account
    ADD COLUMN accepted_as text NOT NULL DEFAULT '',        -- the mail server's reply, which may name a new Message-ID
    -- What the clocks of the case assume about this answer (clocks/answer_clocks.py). Null: it counts in any state.
    ADD COLUMN clock       text CHECK (clock IN ('expected', 'unsent', 'sent')),
    ADD COLUMN sets_status text;                            -- the status of the case that depends on this answer
CREATE INDEX outgoing_mail_clock ON crm.outgoing_mail (id)
    WHERE clock = 'expected' OR (clock = 'sent') <> (state = 'sent');
CREATE INDEX outgoing_mail_address ON crm.outgoing_mail (lower(to_address), settled_at);
CREATE INDEX outgoing_mail_sent ON crm.outgoing_mail (settled_at) WHERE state = 'sent';

ALTER TABLE crm.mail_server
    ADD COLUMN per_day       integer,       -- the known limits of the account
    ADD COLUMN per_minute    integer,
    ADD COLUMN outreach_from timestamptz NOT NULL DEFAULT '-infinity';  -- the end of a pause after a bounce
