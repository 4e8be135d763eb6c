"""The live page of `fluffle watch`: shows running and finished runs from their ledgers."""
