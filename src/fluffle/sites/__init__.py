"""Sets up a site: its folder, keys and service. ``worker/site`` runs the site."""
