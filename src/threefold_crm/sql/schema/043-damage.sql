-- The cost of an outage (readiness/damage/). A row without incident_id belongs to the plan.

CREATE TABLE crm.damage_assumptions (
    incident_id uuid UNIQUE NULLS NOT DISTINCT REFERENCES crm.incidents,
    id          uuid PRIMARY KEY,
    entered     jsonb NOT NULL,                     -- {name: {"number", "currency"}}; a missing name has its default
    version     integer NOT NULL DEFAULT 1,
    updated_at  timestamptz NOT NULL DEFAULT now(),
    updated_by  uuid DEFAULT crm.acting('user')
);

-- Costs that are entered by hand: other costs of the estimate, and actual costs. An erasure searches the labels.
CREATE TABLE crm.damage_costs (
    id          uuid PRIMARY KEY,
    incident_id uuid REFERENCES crm.incidents,
    actual      boolean NOT NULL,
    item        text NOT NULL CHECK (item IN ('lost_orders', 'credits', 'staff', 'seats', 'other')),
    label       text NOT NULL,
    cents       bigint NOT NULL CHECK (cents >= 0),
    currency    text NOT NULL CHECK (length(currency) = 3),
    account_id  uuid,
    product_id  uuid,
    created_at  timestamptz NOT NULL DEFAULT now(),
    created_by  uuid DEFAULT crm.acting('user')
);
CREATE INDEX damage_costs_of ON crm.damage_costs (incident_id);

-- The fixed estimates of a resolved incident. Rows are only added, and the highest number counts. They name customers
-- and products by id alone: readers look up the names and follow merges.
CREATE TABLE crm.damage_estimates (
    incident_id uuid NOT NULL REFERENCES crm.incidents,
    number      integer NOT NULL CHECK (number > 0),
    estimate    jsonb NOT NULL,                     -- model.Estimate
    loss        jsonb NOT NULL,                     -- {currency: cents}
    inputs      text NOT NULL,                      -- a digest of the times, the scope and what people entered
    created_at  timestamptz NOT NULL DEFAULT now(),
    created_by  uuid DEFAULT crm.acting('user'),
    PRIMARY KEY (incident_id, number)
);
