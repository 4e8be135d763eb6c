"""A run's folder and what is made from it: objects, tables, exports and reports."""
