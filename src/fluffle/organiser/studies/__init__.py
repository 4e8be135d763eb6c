"""Makes studies of experiments and sweeps, and proposes them to the sites."""
