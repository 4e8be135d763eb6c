"""A site's folder, its certificates, and the files that keep it running."""
