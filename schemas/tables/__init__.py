"""The tables of the experiment file, with their keys, defaults and bounds."""
