"""The forms in which models, extras and clients' states travel."""
