"""The TensorFlow engine trains one client at a time, in a compiled loop."""
