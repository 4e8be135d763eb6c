"""The fields and headers of a run's messages, and the status that a leader publishes."""
