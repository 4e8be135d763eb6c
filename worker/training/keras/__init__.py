"""What TensorFlow and JAX share: Keras's models, variables, optimizers and files."""
