"""Observers report what the leader has done. No decision depends on them."""
