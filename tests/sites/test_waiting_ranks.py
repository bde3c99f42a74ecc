"""How a site's other ranks wait while its first rank communicates with other sites."""

import os
import time
from datetime import timedelta

import pytest
import torch.distributed as dist
from elastic_ranks import ElasticRanks
from site_runs import error_of

from lightning_fed.features.sites.ranks import SiteRanks
from lightning_fed.features.sites.subgroups import site_groups
from lightning_fed.federation.plan.layout import Layout

pytestmark = pytest.mark.integration
TIMEOUT = timedelta(seconds=3)


def wait_for_first_rank():
    dist.init_process_group("gloo")
    dist.barrier()
    ranks = SiteRanks(dist.get_rank(), 2)
    ranks.divide_into_sites([0, 0], site_groups(Layout(1, 2, site_ranks=(2,)), "gloo", TIMEOUT)[1])
    late = ranks.site.of_first(lambda: time.sleep(TIMEOUT.total_seconds() + 1) or "late")
    dist.barrier()
    return late, error_of(ranks.site.of_first, lambda: os._exit(1))


def test_ranks_wait_beyond_the_timeout_but_not_for_a_dead_rank():
    with ElasticRanks(2, wait_for_first_rank) as ranks:
        late, error = ranks.results()[1]
    assert late == "late" and "gloo" in error
