"""The device on which PyTorch trains, its memory, and copies to and from it."""
