"""What all other packages use: errors, safe files, units, logs and terminals."""
