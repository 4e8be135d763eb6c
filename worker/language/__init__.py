"""Fine-tunes a model of Transformers on texts. Only functions import PyTorch and Transformers."""
