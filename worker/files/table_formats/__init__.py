"""Opens a table's file as a ``Sheet`` of cells, with a module for each format."""
