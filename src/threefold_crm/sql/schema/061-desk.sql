-- What an emergency desk remembers of its feeds (desk/feed.py). Both tables are empty in any other CRM.

-- One row for each contact that a feed has made. The hashes outlive the contact's data, so that an opt-out or an
-- erasure still applies when the person returns under another id.
CREATE TABLE crm.desk_customers (
    contact_id   uuid PRIMARY KEY,
    source_id    text,              -- the id in the application; null once the contact's data is cleared
    source_hash  uuid NOT NULL,
    generation   integer NOT NULL,  -- counts the people who have had this id
    name_hash    uuid NOT NULL,
    address_hash uuid,
    phone_hash   uuid,
    is_gone      boolean NOT NULL DEFAULT false
);
CREATE INDEX desk_customers_gone ON crm.desk_customers (address_hash) WHERE is_gone;

CREATE TABLE crm.desk_feed (
    only_one boolean PRIMARY KEY DEFAULT true CHECK (only_one),
    digest   text NOT NULL          -- of the last feed that was applied completely
);

-- The hash of a text as a UUID of version 8; null for an empty text. All other ids in the CRM have another version.
CREATE FUNCTION crm.desk_hash(value text) RETURNS uuid LANGUAGE sql STABLE PARALLEL SAFE RETURN
    overlay(overlay(left(encode(sha256(convert_to(nullif(value, ''), 'UTF8')), 'hex'), 32) PLACING '8' FROM 13)
            PLACING '8' FROM 17)::uuid;

CREATE FUNCTION crm.is_fed(id uuid) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN
    get_byte(uuid_send(id), 6) >> 4 = 8;
