"""The implementation of ``IsolationCheck``, which ``lightning_fed.callbacks`` and ``lightning_fed.testing`` export."""
