"""One program fits with and without fault tolerance, which need different default process groups."""

import pytest
from site_runs import Net, distance, named, run_sites, trainer_of, training_loader, weights_of


def fit_in(site, modes):
    models = []
    for mode in modes:
        module = Net()
        trainer_of(named("fedavg", data="own", on_peer_loss=mode, timeout=60.0)).fit(module, training_loader(site))
        models.append(weights_of(module))
    return models


@pytest.mark.integration
def test_consecutive_fits_may_differ_in_fault_tolerance(tmp_path):
    ranks = run_sites((1, 2), tmp_path, fit_in, ("raise", "drop", "raise"))
    assert all(distance(model, ranks[0][0]) < 1e-6 for models in ranks for model in models)
