"""The JAX engine trains several clients together. Each client is a *lane* of one vectorised
program.
"""
