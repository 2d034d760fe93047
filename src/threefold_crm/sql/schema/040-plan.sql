-- The plan for the day of a disaster (readiness/plan/). It holds no data of customers.
-- All tables but plan_reminders are in the data log. Scenarios are the keys of readiness/plan/scenarios.py.

CREATE TEMP TABLE record_columns (
    version     integer NOT NULL DEFAULT 1 CHECK (version > 0),
    created_at  timestamptz NOT NULL DEFAULT now(),
    created_by  uuid DEFAULT crm.acting('user'),
    created_on  uuid DEFAULT crm.acting('device'),
    updated_at  timestamptz NOT NULL DEFAULT now(),
    updated_by  uuid DEFAULT crm.acting('user'),
    updated_on  uuid DEFAULT crm.acting('device'),
    deleted_at  timestamptz
);

CREATE TABLE crm.plan_members (     -- the board, in the order in which it is called
    id          uuid PRIMARY KEY,
    position    integer NOT NULL,
    name        text NOT NULL CHECK (name <> ''),
    role        text NOT NULL DEFAULT '',
    phone       text NOT NULL DEFAULT '',
    other_phone text NOT NULL DEFAULT '',
    email       text NOT NULL DEFAULT '',
    substitute  text NOT NULL DEFAULT '',
    substitute_phone text NOT NULL DEFAULT '',
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_priorities (  -- what comes back first
    id          uuid PRIMARY KEY,
    position    integer NOT NULL,
    name        text NOT NULL CHECK (name <> ''),
    rto_seconds integer CHECK (rto_seconds >= 0),
    rpo_seconds integer CHECK (rpo_seconds >= 0),
    drilled     boolean NOT NULL DEFAULT false,     -- drills are measured against these objectives
    owner       text NOT NULL DEFAULT '',
    notes       text NOT NULL DEFAULT '',
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_steps (
    id          uuid PRIMARY KEY,
    position    integer NOT NULL,
    scenario    text NOT NULL,
    text        text NOT NULL CHECK (text <> ''),
    owner       text NOT NULL DEFAULT '',
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_agreements (
    id          uuid PRIMARY KEY,
    partner     text NOT NULL CHECK (partner <> ''),
    terms       text NOT NULL DEFAULT '',
    ends_on     date,                               -- its last day; null: no end
    contact     text NOT NULL DEFAULT '',
    phone       text NOT NULL DEFAULT '',
    email       text NOT NULL DEFAULT '',
    seats       integer NOT NULL DEFAULT 0 CHECK (seats >= 0),
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_scripts (     -- the text as it was last edited; people use its newest approved version
    id          uuid PRIMARY KEY,
    scenario    text NOT NULL,
    channel     text NOT NULL CHECK (channel IN ('call', 'mail', 'chat')),
    language    text NOT NULL DEFAULT 'en',
    title       text NOT NULL CHECK (title <> ''),
    subject     text NOT NULL DEFAULT '',
    body        text NOT NULL CHECK (body <> ''),
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_script_versions (     -- approved by created_by at created_at
    id          uuid PRIMARY KEY,
    script_id   uuid NOT NULL REFERENCES crm.plan_scripts,
    number      integer NOT NULL CHECK (number > 0),
    scenario    text NOT NULL,
    channel     text NOT NULL,
    language    text NOT NULL,
    title       text NOT NULL,
    subject     text NOT NULL,
    body        text NOT NULL,
    approved_by text NOT NULL,                      -- the name at that time
    LIKE record_columns INCLUDING ALL,
    UNIQUE (script_id, number)
);

CREATE TABLE crm.plan_versions (    -- approved by created_by at created_at
    id          uuid PRIMARY KEY,
    number      integer NOT NULL UNIQUE CHECK (number > 0),
    approved_by text NOT NULL,                      -- the name at that time
    note        text NOT NULL DEFAULT '',
    digest      text NOT NULL,                      -- SHA-256 of the contents
    document    text NOT NULL,                      -- JSON: printing/document.py
    LIKE record_columns INCLUDING ALL
);

CREATE TABLE crm.plan_seats (       -- a prepared login of an agreement
    id           uuid PRIMARY KEY,
    agreement_id uuid NOT NULL REFERENCES crm.plan_agreements,
    number       integer NOT NULL UNIQUE CHECK (number > 0),
    user_id      uuid NOT NULL UNIQUE,
    incident_id  uuid,                              -- the incident that it is unlocked for; null: locked
    LIKE record_columns INCLUDING ALL
);

DROP TABLE record_columns;

CALL crm.log_table('plan_members');
CALL crm.log_table('plan_priorities');
CALL crm.log_table('plan_steps');
CALL crm.log_table('plan_agreements');
CALL crm.log_table('plan_scripts');
CALL crm.log_table('plan_script_versions');
CALL crm.log_table('plan_versions');
CALL crm.log_table('plan_seats');

-- Only an active user can sign in or be invited. The user of a locked seat stays inactive, on every path of a change.
CREATE FUNCTION crm.keep_seat_locked() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM crm.plan_seats WHERE user_id = NEW.id AND incident_id IS NULL) THEN
        RAISE EXCEPTION 'the login of a locked extra seat cannot be activated'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'seat_locked';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER seat_locked BEFORE UPDATE ON crm.users FOR EACH ROW WHEN (NEW.active AND NOT OLD.active)
    EXECUTE FUNCTION crm.keep_seat_locked();

-- The reminders that were sent. A new end date has reminders of its own.
CREATE TABLE crm.plan_reminders (
    agreement_id uuid NOT NULL,
    ends_on      date NOT NULL,
    days         integer NOT NULL,                  -- the threshold: days before the end
    PRIMARY KEY (agreement_id, ends_on, days)
);
