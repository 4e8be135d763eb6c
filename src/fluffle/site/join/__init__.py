"""``fl.join``: a site whose training is a loop in the user's own program."""
