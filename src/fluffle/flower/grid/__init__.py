"""Runs a ServerApp as it is, on a ``Grid`` of Fluffle.

    the app ─> interface ─> message_scheduler ─> transports, broker_transport ─> the ClientApp
       └─> strategy_observer ─> rounds ─> run_folder: the ledger and the journal

The app decides and computes everything. Fluffle delivers its messages, and records what it sees.

So the app takes the coordinator's place. Each message is a turn with extras. The ledger names the
ServerApp's file as the strategy, and its versions may lack updates or weights.
"""
