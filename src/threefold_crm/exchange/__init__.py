"""Data exchange: CSV import and export, and webhooks.

Begin with imports.py, which leads an import from the upload to the undo. file_reading.py opens the uploaded file, and
converts other formats to CSV. column_mapping.py proposes the field of each column. value_questions.py decides what the
values of a column mean, and what the user must be asked. continued_rows.py groups the rows of one record.
import_plan.py then decides what happens to each record, and import_load.py writes them; for tickets, ticket_import.py
does both. import_undo.py reverses an import.

exports.py streams a list as CSV. webhooks.py keeps the subscriptions to changes, and webhook_delivery.py sends their
deliveries.
"""
