"""``fluffle report``: the results of runs, as an HTML page and as figures for papers."""

import os

from fluffle.worker.datasets.cache import home_folder

if os.path.expanduser("~") == "~":  # Bokeh cannot be imported by a user without a home folder
    os.environ["HOME"] = str(home_folder())
