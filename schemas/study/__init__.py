"""Studies, and the letters that the organiser and the sites exchange outside a run."""
