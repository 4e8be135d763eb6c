"""Renders tables, with a file for each format.

People get a ``PrintedTable``, whose cells are text. Programs get plain rows, with all digits. Each
format escapes users' text itself, so the code that fills a table needs to know no format.
"""
