"""Sample-level differential privacy: DP-SGD with Opacus in every local step."""
