"""A site that comes late to a meeting gets the same values as the others, or none."""

from contextlib import closing

from lightning_fed.features.fault_tolerance.network.evaluations import Evaluations
from lightning_fed.features.fault_tolerance.network.meetings import Meetings
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.sites.store.store_host import host_store, listen


def test_a_late_site_does_not_change_the_outcome():
    store = host_store(listen("127.0.0.1"))
    networks = [PeerNetwork("127.0.0.1", store.port, site, 2) for site in range(2)]
    with closing(networks[0]), closing(networks[1]):
        early, late = (Meetings(network, ping_timeout=60.0) for network in networks)
        assert early.agree("loss", 1.0, timeout=0) == late.agree("loss", 4.0) == {0: 1.0}
        early.advance(2, 0)
        assert early.agree("loss", 0.5, timeout=0) == {0: 0.5}
        late.advance(1, 0)
        assert late.agree("loss", 3.0) == {}


def test_a_site_evaluates_alone_once_the_store_is_gone():
    store = host_store(listen("127.0.0.1"))
    with closing(PeerNetwork("127.0.0.1", store.port, 1, 2)) as network:
        evaluations = Evaluations(network, ping_timeout=600.0)
        del store
        evaluations.begin("test", timeout=600.0)
        assert evaluations.gather("loss", 2.0) == {1: 2.0}
        evaluations.end(has_failed=False)
