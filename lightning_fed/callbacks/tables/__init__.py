"""Scores a ``TabularModel`` against baselines, for the report."""
