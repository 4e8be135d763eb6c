"""The helper of secure aggregation. The helper knows the masks that hide the updates, but not the
updates. It answers requests with sums of masks.
"""
