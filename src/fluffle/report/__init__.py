"""``fluffle report``: the results of runs, as an HTML page and as figures for papers."""

import os

if os.path.expanduser("~") == "~":  # Bokeh cannot be imported by a user without a home folder
    from fluffle.worker.datasets.cache import home_folder

    os.environ["HOME"] = str(home_folder())
