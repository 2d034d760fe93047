-- What an emergency desk shows to customers, and which of their reports it has announced.

-- The company's own texts, by their name in model/customer_words.py. A missing name has its default.
-- It is null at first, so that the existing row still matches its entries in the data log.
ALTER TABLE crm.settings ADD COLUMN customer_words jsonb;

-- The only text of an incident that everybody can read, and the time of its last change.
ALTER TABLE crm.incidents ADD COLUMN public_text text NOT NULL DEFAULT '', ADD COLUMN public_at timestamptz;

-- The reports of which the administrators were notified (emergency_desk/waiting_reports.py).
CREATE TABLE crm.desk_announced_reports (
    case_id uuid PRIMARY KEY,
    at      timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX desk_announced_reports_at ON crm.desk_announced_reports (at);
