"""The table of a study's paper: the chosen model at each site, with intervals."""
