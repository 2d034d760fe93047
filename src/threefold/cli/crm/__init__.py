"""The verb `threefold crm`."""
