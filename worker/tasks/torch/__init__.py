"""What only tasks with a PyTorch model need."""
