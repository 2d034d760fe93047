-- Unread cases and notifications. These tables hold ids and no text of a customer, and they are not in the data log.
-- They have no foreign keys, so that writing them locks no record.

-- One row for each case with a message since this migration. A case without a row counts as read.
CREATE TABLE crm.case_activity (
    case_id        uuid PRIMARY KEY,
    kind           text NOT NULL CHECK (kind IN ('queries', 'requests')),
    messages       integer NOT NULL DEFAULT 0,      -- grows by one with each message, under the lock of the case
    last_author    uuid,
    before_author  integer NOT NULL DEFAULT 0,      -- `messages` before the latest run of messages by last_author
    replied        boolean NOT NULL DEFAULT false,  -- the customer wrote the latest public message
    is_open        boolean NOT NULL,
    at             timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX case_activity_open ON crm.case_activity (kind, at) WHERE is_open;
CREATE INDEX case_activity_replied ON crm.case_activity (kind, at) WHERE is_open AND replied;

CREATE TABLE crm.case_reads (
    case_id       uuid NOT NULL,
    user_id       uuid NOT NULL,
    seen          integer NOT NULL DEFAULT 0,       -- case_activity.messages when the page was rendered
    marked_unread boolean NOT NULL DEFAULT false,
    PRIMARY KEY (case_id, user_id)
);

-- Adds the open cases without a row in which the customer waits for an answer. They are read, because `messages` is 0.
CREATE PROCEDURE crm.find_customer_replies() LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO crm.case_activity (case_id, kind, replied, is_open, at)
    SELECT c.id, 'queries', true, true, m.created_at FROM crm.queries c, LATERAL (
        SELECT direction, created_at FROM crm.interactions
        WHERE query_id = c.id AND NOT internal AND deleted_at IS NULL
        ORDER BY created_at DESC, id DESC LIMIT 1) m
    WHERE c.status IN ('new', 'open') AND c.deleted_at IS NULL AND m.direction = 'in'
    UNION ALL
    SELECT c.id, 'requests', true, true, m.created_at FROM crm.requests c, LATERAL (
        SELECT direction, created_at FROM crm.interactions
        WHERE request_id = c.id AND NOT internal AND deleted_at IS NULL
        ORDER BY created_at DESC, id DESC LIMIT 1) m
    WHERE c.status IN ('new', 'assigned', 'in progress') AND c.deleted_at IS NULL AND m.direction = 'in'
    ON CONFLICT DO NOTHING;
END $$;
CALL crm.find_customer_replies();

CREATE TABLE crm.notifications (
    id             uuid PRIMARY KEY,
    user_id        uuid NOT NULL,
    event          text NOT NULL,
    record_kind    text NOT NULL,
    record_id      uuid,                            -- null: a bulk change of several records
    records        integer NOT NULL DEFAULT 1,
    interaction_id uuid,
    status         text NOT NULL DEFAULT '',        -- the new status of the case
    actor_id       uuid,
    on_page        boolean NOT NULL,
    by_mail        boolean NOT NULL,
    at             timestamptz NOT NULL DEFAULT now(),
    read_at        timestamptz
);
CREATE INDEX notifications_of_user ON crm.notifications (user_id, at, id);
CREATE INDEX notifications_unread ON crm.notifications (user_id, record_id) WHERE on_page AND read_at IS NULL;
CREATE INDEX notifications_age ON crm.notifications (at);

-- A missing row means the default of the event (notifications/event_types.py).
CREATE TABLE crm.notification_choices (
    event   text NOT NULL,
    user_id uuid NOT NULL,
    on_page boolean NOT NULL,
    by_mail boolean NOT NULL,
    PRIMARY KEY (event, user_id)
);
