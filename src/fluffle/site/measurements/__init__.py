"""What a site measures on its own examples."""
