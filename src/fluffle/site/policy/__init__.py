"""What a site requires of runs, and what may leave it. Only the site can change its policy."""
