-- Whom an incident affects, and the messages that tell them. Of a customer, these tables hold only ids.

-- Every filled condition must apply; of a list, one item is enough. No row, or no condition: all customers.
CREATE TABLE crm.incident_scopes (
    incident_id uuid PRIMARY KEY,
    products    uuid[] NOT NULL DEFAULT '{}',
    countries   text[] NOT NULL DEFAULT '{}',
    cities      text[] NOT NULL DEFAULT '{}',
    open_issues boolean NOT NULL DEFAULT false,
    updated_at  timestamptz NOT NULL DEFAULT now(),
    updated_by  uuid DEFAULT crm.acting('user')
);

CREATE TABLE crm.outreach_messages (
    id          uuid PRIMARY KEY,
    incident_id uuid NOT NULL,
    number      integer NOT NULL,
    texts       jsonb NOT NULL,     -- [{"language", "subject", "body", "source"}]; the first is for all other languages
    shared      jsonb NOT NULL,     -- the values of the placeholders that are the same for all customers
    scope       jsonb NOT NULL,     -- as it was confirmed
    per_minute  integer NOT NULL CHECK (per_minute > 0),
    automatic   boolean NOT NULL,   -- the next wave starts without a release
    -- held: the next wave waits for its release. done: every recipient had a first attempt.
    state       text NOT NULL CHECK (state IN ('running', 'paused', 'held', 'stopped', 'done')),
    listed      boolean NOT NULL DEFAULT false,     -- the recipients of `scope` are in crm.outreach_recipients
    wave        smallint,                           -- the wave that has started and not ended
    next_at     timestamptz NOT NULL DEFAULT now(), -- when the next e-mail may enter the queue
    created_at  timestamptz NOT NULL DEFAULT now(),
    created_by  uuid DEFAULT crm.acting('user'),
    UNIQUE (incident_id, number)
);

CREATE TABLE crm.outreach_recipients (
    message_id  uuid NOT NULL,
    wave        smallint NOT NULL,
    contact_id  uuid NOT NULL,
    left_out    text NOT NULL DEFAULT '',   -- why no e-mail was queued (mail_out/rules.py)
    mail_id     uuid,                       -- in crm.outgoing_mail, which has the state of the delivery
    answered_at timestamptz,
    case_kind   text,                       -- the issue with the answer
    case_id     uuid,
    PRIMARY KEY (contact_id, message_id)
);
CREATE INDEX outreach_recipients_order ON crm.outreach_recipients (message_id, wave, contact_id);
CREATE INDEX outreach_recipients_pending ON crm.outreach_recipients (message_id, wave, contact_id)
    WHERE mail_id IS NULL AND left_out = '';

-- The attempts of the last minute that may have reached the mail server. `at`: the claim, and later the answer.
CREATE TABLE crm.outreach_attempts (
    mail_id uuid NOT NULL,
    at      timestamptz NOT NULL
);

ALTER TABLE crm.outgoing_mail ADD COLUMN outreach_id uuid;  -- in crm.outreach_messages
CREATE INDEX outgoing_mail_outreach ON crm.outgoing_mail (outreach_id, lower(to_address)) WHERE outreach_id IS NOT NULL;
CREATE INDEX contacts_opted_out ON crm.contacts (lower(email)) WHERE do_not_contact;
