"""Network lasso against ADMM with both copies and both duals of each edge."""

import networkx as nx
import numpy as np
import pytest
from four_quadratics import OPTIMUM, B, Quadratic, assert_printed, fit

from lightning_fed import NetworkLassoStrategy
from lightning_fed.topology import GraphFile, Topology

LAM, RHO = 0.1, 0.4


class Chain(Topology):
    def graph(self, num_clients, round=0):
        return nx.path_graph(num_clients)


def edges_in(problem, round):
    return [(i, i + 1) for i in range(problem.num_clients - 1) if {i, i + 1} <= {*problem.cohort(round)}]


def test_network_lasso_follows_its_equations(check_algorithm):
    def equations(problem):
        n, found, thetas = problem.num_clients, [], set()
        z = {(i, j): problem.start for i in range(n) for j in range(n) if abs(i - j) == 1}
        u, x = dict.fromkeys(z, 0.0), [problem.initial] * n

        def pull(i):
            return lambda g, y: g + RHO * sum(y - z[end] + u[end] for end in z if end[0] == i)

        for round in range(problem.rounds):
            x = [problem.train(x[i], i, round, correct=pull(i)) for i in range(n)]
            for i, j in edges_in(problem, round):
                p, q = x[i].weights + u[i, j], x[j].weights + u[j, i]
                theta = max(1 - LAM / (RHO * np.linalg.norm(p - q)), 0.5)
                z[i, j], z[j, i] = theta * p + (1 - theta) * q, (1 - theta) * p + theta * q
                u[i, j], u[j, i] = p - z[i, j], q - z[j, i]
                thetas.add(theta)
            found.append(x)
        assert max(thetas) > 0.5
        return {"main": found}

    def sent(problem, round):
        return 2 * len(edges_in(problem, round)) * problem.start.nbytes

    check_algorithm(lambda **f: NetworkLassoStrategy(Chain(), lam=LAM, rho=RHO, **f), equations, sent)


def solve(lam, rounds, steps, topology=None):
    work = {"num_clients": 4, "local_steps": steps, "rounds_per_epoch": rounds, "clients_per_step": 4}
    return fit(NetworkLassoStrategy(topology or Chain(), lam=lam, rho=1.0, **work), Quadratic(lr=1 / 3))


THIRD = [(0.465034, 0.686970), (0.186233, 1.044015), (0.212325, 0.683428), (1.122094, -0.379285)]


def test_exact_local_solutions_give_the_known_iterates(tmp_path):
    assert_printed(solve(0.8, 1, 22), [(0.5, 0), (0, 1), (-0.2, 0.2), (1, -0.5)])
    assert_printed(solve(0.8, 3, 22), THIRD)
    (tmp_path / "chain.txt").write_text("0 1 0.25\n1 2 0.25\n2 3 0.25\n")
    assert_printed(solve(3.2, 3, 22, GraphFile(tmp_path / "chain.txt", mixing="file")), THIRD)


@pytest.mark.parametrize(
    ("lam", "limit"),
    [
        (0.0, B),
        (0.8, [(0.566339, 0.672264), (0.173467, 1.281297), (0.173467, 1.281297), (1.499994, -0.375505)]),
        (4.0, [OPTIMUM] * 4),
    ],
)
def test_the_limit_ranges_from_local_optima_to_consensus(lam, limit):
    assert_printed(solve(lam, 130, 1), limit)
