"""What only tasks with a Keras model need."""
