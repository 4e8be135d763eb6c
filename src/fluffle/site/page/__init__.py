"""The page on which a site's people decide about studies, and see what has left."""
