"""Replaces a ServerApp's aggregation with one of Fluffle's strategies, such as ``fedbuff``.

The ServerApp runs until it starts its strategy (``server_app``). This call becomes an experiment
(``running``), for which the app's strategy still configures and evaluates (``captured_strategy``).
Its ``train_metrics_aggr_fn`` is called after the run, once for each version.
"""
