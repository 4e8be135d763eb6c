"""Fine-tunes a model of Transformers on texts. Only functions import PyTorch and Transformers.

A script's task reads its texts at once, and gives the experiment its defaults. A task in a file
reads them only when it needs them, because an organiser has none.
"""
