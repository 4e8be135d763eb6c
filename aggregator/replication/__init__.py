"""Copies the leader's ledger through the broker, for aggregators that wait."""
