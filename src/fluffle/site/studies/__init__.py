"""The studies at a site, and what its people read and decide about them."""
