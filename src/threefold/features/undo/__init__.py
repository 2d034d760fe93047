"""Takes back one transaction, or restores single records, and keeps newer work (docs/explanation/records.md).

The rule is in merge.py. BEFORE is a row just before the transaction's commit, AFTER just after it, and LIVE now. A
column gets its BEFORE value only if LIVE still equals AFTER. The BEFORE and AFTER values of a row are its *images*.

To follow an undo, start with records_service.py, which answers every question of `threefold records`. log/scanner.py
finds the transaction in the log, which has the addresses of its rows (row_pairs.py). past/transaction_images.py reads
their values from a temporary server, the past copy, into files (images.py). write/transaction.py then opens one
transaction in the live database, in which write/apply_rule.py applies the rule.

These modules serve all steps. undo_session.py connects to the live database and to the past copy, if necessary with a
login that a person supplies. live_view.py asks the live server, and catalog_reader.py reads its tables into the
descriptions of tables.py. application_rules.py lets an application add its own rules. names.py and typed_keys.py read
what a user has typed. records_results.py defines the requests and reports, undo_words.py puts them into words, and
audit_trail.py records each write, and tells which transactions were taken back.

`web` serves the same questions as pages and as an API. `alerts` watches the log for mass changes, and `losses` counts
the commits that a new primary lacks.
"""
