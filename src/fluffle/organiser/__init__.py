"""What the organiser does around a run of sites: proposals, statistics and the study's table."""
