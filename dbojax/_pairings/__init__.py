"""The rules of `BiasWarning`, and the probes that they consult."""
