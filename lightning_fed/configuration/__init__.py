"""Builds the model, data and Trainer from configs and command-line options, for the commands and for comparisons."""
