"""The services that a process can run: worker, site and evaluator."""
