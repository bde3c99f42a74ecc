"""Clients that draw mostly from one domain, with a parameter that blends towards an IID split.

Shapes: S = samples, N = clients, D = domains.
"""

from __future__ import annotations

import numpy as np

from lightning_fed._lightning import rank_zero_warn


def deal_domains(domains: np.ndarray, num_clients: int, mixing: float, draw: np.random.Generator) -> list[np.ndarray]:
    """Each client's sample indices, given the domain of every sample ``[S]``; each sample is used once.

    Raises:
        ValueError: if a client would have no samples.
    """
    _, domain_of, sizes_D = np.unique(domains, return_inverse=True, return_counts=True)
    shares_DN = (1 - mixing) * separate_shares(sizes_D, num_clients) + mixing / num_clients
    counts_DN = np.stack([rounded(size * shares, size) for size, shares in zip(sizes_D.tolist(), shares_DN)])
    if not counts_DN.sum(axis=0).all():
        raise ValueError(
            f"{len(domains)} samples in {len(sizes_D)} domains leave some of num_clients={num_clients} empty at "
            f"mixing={mixing}. Lower num_clients."
        )
    sizes_N, exact_N = counts_DN.sum(axis=0), sizes_D @ shares_DN
    if (abs(sizes_N - exact_N) > np.maximum(0.05 * exact_N, 5)).any():
        rank_zero_warn(
            f"At mixing={mixing}, rounding gives the first clients more of the mixed samples: clients have "
            f"{sizes_N.min()} to {sizes_N.max()} samples. Use fewer clients or larger domains."
        )
    order = draw.permutation(len(domains))
    order = order[np.argsort(domain_of[order], kind="stable")]
    owner = np.tile(np.arange(num_clients), len(sizes_D)).repeat(counts_DN.ravel())
    return [order[owner == client] for client in range(num_clients)]


def separate_shares(sizes_D: np.ndarray, num_clients: int) -> np.ndarray:
    """Each client's share of each domain ``[D, N]`` without mixing, with client sizes as even as possible."""
    shares_DN = np.zeros((len(sizes_D), num_clients))
    if len(sizes_D) > num_clients:
        for domain in np.argsort(-sizes_D, kind="stable"):
            shares_DN[domain, (sizes_D @ shares_DN).argmin()] = 1
        return shares_DN
    clients_D = np.ones(len(sizes_D), dtype=np.int64)
    for _ in range(num_clients - len(sizes_D)):
        clients_D[(sizes_D / clients_D).argmax()] += 1
    domain_N = np.arange(len(sizes_D)).repeat(clients_D)
    shares_DN[domain_N, np.arange(num_clients)] = 1 / clients_D[domain_N]
    return shares_DN


def rounded(counts: np.ndarray, total: int) -> np.ndarray:
    """Round counts to integers that sum to ``total``, by largest remainder."""
    whole: np.ndarray = np.floor(counts).astype(np.int64)
    whole[np.argsort(np.round(whole - counts, 9), kind="stable")[: total - whole.sum()]] += 1
    return whole
