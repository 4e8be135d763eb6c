"""Runs apps that were written for Flower: ``fluffle flower APP``.

A ClientApp is a task like any other (``task``). A ServerApp runs until it calls
``strategy.start(…)``. Fluffle turns this call into an experiment (``running``). ``releases``
contains what differs between Flower's releases.
"""
