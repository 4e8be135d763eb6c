"""All that runs at a site."""
