"""The order and the batches of a client's examples."""
