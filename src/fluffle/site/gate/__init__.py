"""Enforces the policy and the approvals on every message of a site."""
