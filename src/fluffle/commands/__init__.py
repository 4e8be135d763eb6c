"""The commands: one file for each command, with its arguments and options."""
