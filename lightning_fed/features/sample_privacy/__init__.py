"""Sample-level differential privacy: DP-SGD in every local step."""
