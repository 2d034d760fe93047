-- E-mail to customers and employees. A message is queued in the transaction of its cause; mail_out/sender.py sends it.
CREATE TABLE crm.outgoing_mail (
    id             uuid PRIMARY KEY,
    purpose        text NOT NULL,
    to_address     text NOT NULL,
    to_name        text NOT NULL,
    author         text NOT NULL,       -- the employee's name; empty for automatic messages
    subject        text NOT NULL,
    body           text NOT NULL,
    link           text NOT NULL,       -- a path below the CRM's public URL
    case_kind      text,
    case_id        uuid,
    interaction_id uuid UNIQUE,
    contact_id     uuid,                -- the customer that the message is for or about
    user_id        uuid,                -- the employee that it is for
    thread         text[] NOT NULL,     -- the Message-IDs of References, oldest first
    -- sending: the last byte may have reached the mail server, and its answer is not recorded yet
    state          text NOT NULL CHECK (state IN ('waiting', 'sending', 'sent', 'failed', 'cancelled')),
    message_id     text,                -- set before the last byte of the first attempt; a repeat keeps it
    claim          uuid,                -- the attempt that may send the last byte
    attempts       integer NOT NULL DEFAULT 0,
    resends        integer NOT NULL DEFAULT 0,      -- on an employee's request, each with a new Message-ID
    in_doubt       boolean NOT NULL DEFAULT false,  -- an attempt ended between the last byte and the answer
    error          text NOT NULL DEFAULT '',
    created_at     timestamptz NOT NULL DEFAULT now(),
    due_at         timestamptz NOT NULL DEFAULT now(),  -- waiting: the next attempt; sending: the last heartbeat
    expires_at     timestamptz NOT NULL,
    settled_at     timestamptz
);
CREATE INDEX outgoing_mail_open ON crm.outgoing_mail (state, due_at, id) WHERE state IN ('waiting', 'sending');
CREATE INDEX outgoing_mail_newest ON crm.outgoing_mail (created_at, id);
CREATE INDEX outgoing_mail_state ON crm.outgoing_mail (state, created_at, id);
CREATE INDEX outgoing_mail_case ON crm.outgoing_mail (case_id) WHERE case_id IS NOT NULL;
CREATE INDEX outgoing_mail_contact ON crm.outgoing_mail (contact_id) WHERE contact_id IS NOT NULL;
CREATE INDEX outgoing_mail_notifications ON crm.outgoing_mail (created_at) WHERE purpose = 'notification';

-- Whether a CRM server has a mail server in its settings, and why the last connection to it failed.
CREATE TABLE crm.mail_server (
    only_one   boolean PRIMARY KEY DEFAULT true CHECK (only_one),
    configured boolean NOT NULL DEFAULT false,
    error      text NOT NULL DEFAULT '',
    since      timestamptz NOT NULL DEFAULT now()
);
INSERT INTO crm.mail_server DEFAULT VALUES;

-- The token in the subject of a case's messages. It is random, so that a stranger cannot address a case.
CREATE TABLE crm.mail_tokens (
    case_id   uuid PRIMARY KEY,
    case_kind text NOT NULL,
    token     text NOT NULL UNIQUE
);

-- The Message-IDs of received messages, for threading in both directions.
CREATE TABLE crm.mail_references (
    message_id text NOT NULL,
    case_kind  text NOT NULL,
    case_id    uuid NOT NULL,
    at         timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (message_id, case_id)
);
CREATE INDEX mail_references_case ON crm.mail_references (case_id, at);
