"""Computes facts about a run from its ledger, such as its history and epsilon. Changes nothing."""
