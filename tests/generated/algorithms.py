"""The communication of FedAvg, DFedSAM and EControl in the reference loop, as the manual defines it."""

import math

import torch

from tests.generated import problem
from tests.generated.learner import assign, flatten
from tests.generated.problem import has_statistics
from tests.generated.verdicts import Skipped


def stacked(clients, part):
    return torch.stack([flatten(getattr(client, part)) for client in clients])


def median(rows):
    return rows.quantile(0.5, dim=0)


class Algorithm:
    def __init__(self, p, clients):
        self.p, self.clients, self.mixes_buffers = p, clients, "float_buffers" not in p and has_statistics(p)

    def download(self, client):
        pass

    def trained_models(self, cohort):
        models = stacked(cohort, "shared")
        if "max_update_norm" not in self.p:
            return models
        starts = torch.stack([flatten(client.start.values()) for client in cohort])
        norms = (models - starts).norm(dim=1, keepdim=True)
        return starts + (models - starts) * (self.p["max_update_norm"] / norms).clamp(max=1)

    def consensus(self):
        return {part: stacked(self.clients, part).mean(dim=0) for part in ("shared", "personal", "buffers")}


class FedAvg(Algorithm):
    def __init__(self, p, clients):
        super().__init__(p, clients)
        self.model, self.buffers = flatten(clients[0].shared), flatten(clients[0].buffers)
        self.sizes = {client: len(shard) for client, shard in zip(clients, problem.shards(p))}
        self.first_moment, self.second_moment, self.lr_factor = 0.0, 1e-6, 1.0

    def download(self, client):
        assign(client.shared, self.model)
        if self.mixes_buffers:
            assign(client.buffers, self.buffers)

    def communicate(self, cohort, groups):
        p = self.p
        shares = self.model.new_tensor([1 if "weighting" in p else self.sizes[client] for client in cohort])
        aggregate = median if "robust" in p else (shares / shares.sum()).matmul
        if self.mixes_buffers:
            self.buffers = aggregate(stacked(cohort, "buffers"))
        step = self.model - aggregate(self.trained_models(cohort))
        if p.get("server_optimizer") == "momentum":
            step = self.first_moment = 0.9 * self.first_moment + step
        elif "server_optimizer" in p:
            self.first_moment = 0.9 * self.first_moment + 0.1 * step
            self.second_moment = 0.99 * self.second_moment + 0.01 * step**2
            step = 0.01 * self.first_moment / (self.second_moment.sqrt() + 1e-3)
        self.model = self.model - self.lr_factor * step
        self.lr_factor *= 0.8 if "server_scheduler" in p else 1

    def consensus(self):
        return super().consensus() | {"shared": self.model} | ({"buffers": self.buffers} if self.mixes_buffers else {})


def mixing_matrix(topology, n):
    identity = torch.eye(n, dtype=torch.float64)
    if topology == "exponential":
        hops = [0, *(2**power for power in range(math.ceil(math.log2(n))))]
        return sum(identity.roll(-hop, 1) for hop in hops) / len(hops)
    edges = {"ring": identity.roll(1, 1), "complete": 1 - identity, "star": (1 - identity) * identity[0]}[topology]
    edges = torch.maximum(edges, edges.T)
    degrees = edges.sum(dim=1)
    matrix = edges / (1 + torch.maximum(degrees[:, None], degrees))  # Metropolis-Hastings
    return matrix + torch.diag(1 - matrix.sum(dim=1))


class Gossip(Algorithm):
    def communicate(self, cohort, groups):
        numbers = [self.clients.index(client) for client in cohort]
        matrix = mixing_matrix(self.p.get("topology", "ring"), len(self.clients))[numbers][:, numbers]
        matrix += torch.diag(1 - matrix.sum(dim=1))  # a client keeps the weight of its absent neighbors
        matrix = matrix.matrix_power(self.p.get("gossip_steps", 1)).to(problem.dtype_of(self.p))
        for client, model in zip(cohort, matrix @ self.trained_models(cohort)):
            assign(client.shared, model)
        if self.mixes_buffers:
            for client, buffers in zip(cohort, matrix @ stacked(cohort, "buffers")):
                assign(client.buffers, buffers)


class EControl(Algorithm):
    """Clients exchange compressed gradients, and all take the same optimizer step."""

    def __init__(self, p, clients):
        super().__init__(p, clients)
        self.errors, self.estimates = (torch.zeros_like(stacked(clients, "shared")) for _ in range(2))
        self.kept = max(1, round((0.2 if "compressor" in p else 0.01) * self.errors.shape[1]))
        self.is_first = True

    def top_k(self, rows):
        sizes, places = rows.abs().sort(dim=1, descending=True, stable=True)
        gaps, places = sizes[:, self.kept - 1] - sizes[:, self.kept], places[:, : self.kept]
        if ((gaps > 0) & (gaps < 1e-15)).any():
            raise Skipped("rounding decides a tie in Top-K")
        return torch.zeros_like(rows).scatter(1, places, rows.gather(1, places))

    def communicate(self, cohort, groups):
        method = self.p.get("error_feedback", "econtrol")
        eta = {"econtrol": max(self.kept / self.errors.shape[1], 0.03), "ef21": 0, "ef": 1}[method]
        gradients = torch.stack([flatten(weight.grad for weight in client.shared) for client in cohort])
        sent = self.top_k(eta * self.errors + gradients - self.estimates)
        if method == "ef" or not self.is_first:
            self.errors += gradients - self.estimates - sent
        if method != "ef":
            self.estimates += sent
        self.is_first, buffers = False, stacked(cohort, "buffers").mean(dim=0)
        for client in cohort:
            assign([weight.grad for weight in client.shared], (sent if method == "ef" else self.estimates).mean(dim=0))
            for number, group in enumerate(groups):
                client.step(number, group)
            if self.mixes_buffers:
                assign(client.buffers, buffers)


ALGORITHMS = {"fedavg": FedAvg, "dfedsam": Gossip, "gossip": Gossip, "dfedavg": Gossip, "econtrol": EControl}
