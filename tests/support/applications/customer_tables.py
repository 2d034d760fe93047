"""The columns that the presets' queries for customers and orders read, with the applications' names and types.

Each row that a query has to leave out is named after the reason.
"""

from __future__ import annotations

# By module, in the order in which they can be installed.
ODOO = {
    "base": """
CREATE TABLE res_country (id int PRIMARY KEY, code varchar(2));
CREATE TABLE res_currency (id int PRIMARY KEY, name varchar);
CREATE TABLE res_company (id int PRIMARY KEY, partner_id int, currency_id int);
CREATE TABLE res_partner (id int PRIMARY KEY, commercial_partner_id int, name varchar, type varchar DEFAULT 'contact',
    email varchar, phone varchar, commercial_company_name varchar, lang varchar, city varchar, country_id int,
    active bool DEFAULT true, partner_share bool DEFAULT true, employee bool);
INSERT INTO res_country VALUES (1, 'DE');
INSERT INTO res_currency VALUES (1, 'EUR'), (2, 'USD');
INSERT INTO res_company VALUES (1, 10, 1), (2, 11, 2);
INSERT INTO res_partner VALUES (1, 2, 'Ann', 'contact', 'Ann@example.com', '+49 30 1', 'Nord', 'de_DE', 'Kiel', 1);
INSERT INTO res_partner VALUES (2, 2, 'Nord'), (3, 3, 'Supplier'), (4, 3, 'At the supplier'), (5, 5, 'Invoiced'),
    (6, 6, 'Ordered'), (10, 10, 'Own'), (11, 10, 'Branch'), (12, 10, 'Colleague'), (13, 13, 'Archived'),
    (14, 14, 'User'), (15, 15, 'Employee');
INSERT INTO res_partner VALUES (16, 2, 'Warehouse', 'delivery');
UPDATE res_partner SET active = id <> 13, partner_share = id <> 14, employee = nullif(id = 15, false);
UPDATE res_partner SET email = 'nord@example.com' WHERE id = 2""",
    "mail": """
ALTER TABLE res_partner ADD email_normalized varchar;
UPDATE res_partner SET email_normalized = lower(email);
CREATE TABLE mail_blacklist (email varchar UNIQUE, active bool);
INSERT INTO mail_blacklist VALUES ('ann@example.com', true), ('nord@example.com', false)""",
    "crm": """
CREATE TABLE crm_stage (id int PRIMARY KEY, is_won bool);
CREATE TABLE crm_lead (id int PRIMARY KEY, partner_id int, company_id int, stage_id int, probability float8,
    expected_revenue numeric, date_closed timestamp);
INSERT INTO crm_stage VALUES (1, NULL), (2, true);
INSERT INTO crm_lead VALUES (1, 1, NULL, 2, 100, 12.5, '2026-03-01'), (2, 13, 2, 2, 100, NULL, NULL),
    (3, 1, 1, 1, 100, 7, NULL), (4, 1, 1, 2, 0, 7, '2026-03-01')""",
    "account": """
CREATE TABLE account_move ();
ALTER TABLE res_partner ADD supplier_rank int DEFAULT 0, ADD customer_rank int DEFAULT 0;
UPDATE res_partner SET supplier_rank = 1, customer_rank = (id = 5)::int WHERE id IN (3, 5, 6)""",
    "sale": """
CREATE TABLE sale_order (id int PRIMARY KEY, partner_id int, state varchar, amount_untaxed numeric, currency_id int,
    date_order timestamp DEFAULT '2026-03-01');
INSERT INTO sale_order VALUES (1, 6, 'sale', 99.5, 2), (2, 6, 'done', 1, 1), (3, 13, 'sale', 2, 1),
    (4, 3, 'draft', 7, 1), (5, 3, 'sent', 7, 1), (6, 3, 'cancel', 7, 1)""",
}

TWENTY = """
CREATE FUNCTION key(int) RETURNS uuid RETURN lpad(to_hex($1), 32, '0')::uuid;
CREATE TYPE source AS ENUM ('MANUAL', 'SYSTEM');
CREATE TYPE stage AS ENUM ('PROPOSAL', 'CUSTOMER');
CREATE TABLE "workspaceMember" ("userEmail" text);
CREATE TABLE company (id uuid PRIMARY KEY, name text, "addressAddressCity" text, "deletedAt" timestamptz);
CREATE TABLE person (id uuid PRIMARY KEY, "nameFirstName" text, "emailsPrimaryEmail" text, "createdBySource" source,
    "deletedAt" timestamptz, "nameLastName" text, "phonesPrimaryPhoneCallingCode" text,
    "phonesPrimaryPhoneNumber" text, "companyId" uuid, "phonesAdditionalPhones" jsonb);
CREATE TABLE opportunity (id uuid PRIMARY KEY, "pointOfContactId" uuid, stage stage, "amountAmountMicros" numeric,
    "createdBySource" source, "deletedAt" timestamptz, "amountCurrencyCode" text DEFAULT 'EUR',
    "closeDate" timestamptz DEFAULT '2026-03-01Z');
INSERT INTO "workspaceMember" VALUES ('emil@example.org'), ('');
INSERT INTO company VALUES (key(1), 'Nord', 'Kiel', NULL), (key(2), 'Deleted', 'Ulm', now());
INSERT INTO person VALUES (key(1), 'Ann', 'ann@example.com', 'MANUAL', NULL, 'Berg', '+49', '301', key(1)),
    (key(2), 'Bo', '', NULL, NULL, '', '+49', '', key(2));
INSERT INTO person VALUES (key(3), 'Deleted', NULL, 'MANUAL', now()), (key(4), 'Sample', NULL, 'SYSTEM', NULL),
    (key(5), 'Member', 'Emil@example.org', 'MANUAL', NULL);
UPDATE person SET "phonesAdditionalPhones" = CASE id
    WHEN key(1) THEN '[{"number": "171", "callingCode": "+49"}, {"number": "172"}]' ELSE 'null' END::jsonb;
INSERT INTO opportunity VALUES (key(1), key(1), 'CUSTOMER', 12500000, 'MANUAL', NULL),
    (key(2), key(3), 'CUSTOMER', 1000000, 'MANUAL', NULL), (key(3), key(1), 'PROPOSAL', 7, 'MANUAL', NULL),
    (key(4), key(1), 'CUSTOMER', 7, 'MANUAL', now()), (key(5), key(4), 'CUSTOMER', 7, 'SYSTEM', NULL),
    (key(6), key(1), 'CUSTOMER', NULL, 'MANUAL', NULL)"""

CHATWOOT = """
CREATE TABLE users (email varchar);
CREATE TABLE contacts (id int PRIMARY KEY, name varchar, email varchar, phone_number varchar, blocked bool NOT NULL,
    additional_attributes jsonb);
INSERT INTO users VALUES ('emil@example.org');
INSERT INTO contacts VALUES
    (1, 'Ann', 'ann@example.com', NULL, true, '{"company_name": "Nord", "city": "Kiel", "country_code": "DE"}'),
    (2, 'Bo', NULL, '+49301', false, '{"country_code": ""}'), (3, 'Visitor', NULL, '', false, '{}'),
    (4, 'Agent', 'emil@example.org', NULL, false, NULL)"""

ZAMMAD = r"""
CREATE TABLE organizations (id int PRIMARY KEY, name varchar(100));
CREATE TABLE email_addresses (email varchar(250));
CREATE TABLE permissions (id int PRIMARY KEY, name varchar(255));
CREATE TABLE permissions_roles (role_id int, permission_id int);
CREATE TABLE roles_users (user_id int, role_id int);
CREATE TABLE data_privacy_tasks (deletable_type varchar, deletable_id int);
CREATE TABLE users (id int PRIMARY KEY, firstname varchar(100), active bool, email varchar(255), lastname varchar(100),
    phone varchar(100), mobile varchar(100), organization_id int, city varchar(100), country varchar(100),
    preferences varchar(8000));
INSERT INTO organizations VALUES (1, 'Nord');
INSERT INTO email_addresses VALUES ('support@example.org');
INSERT INTO permissions VALUES (1, 'ticket.customer'), (2, 'ticket.agent'), (3, 'admin.user'), (4, 'user_preferences');
INSERT INTO permissions_roles VALUES (1, 1), (1, 4), (2, 2), (3, 3);
INSERT INTO users VALUES (1, 'Ann', true, 'ann@example.com', 'Berg', '', '+49301', 1, 'Kiel', 'de',
    E'--- !ruby/hash:ActiveSupport::HashWithIndifferentAccess\nlocale: de-de\n');
INSERT INTO users VALUES (2, 'Bo', false, NULL), (3, 'Agent', true, ''), (4, 'Administrator', true, ''),
    (5, 'Inactive', false, ''), (6, 'Sample', true, 'nicole.braun@zammad.org'),
    (7, 'Mailbox', true, 'support@example.org'), (8, 'No role', true, '');
INSERT INTO roles_users SELECT generate_series(1, 7), 1 UNION VALUES (3, 2), (4, 3);
INSERT INTO data_privacy_tasks VALUES ('User', 2), ('User', 2), ('User', 9), ('Ticket', 1)"""
