"""What a site measures on its own examples.

A figure may leave the site only if it has a rule in ``site.policy`` that the gate checks.
``auc_bins`` is an example.
"""
